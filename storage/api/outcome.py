"""The base class of operations, which lets a type checker infer the type of each outcome."""


class Operation[Result_co]:
    """An operation of a batch. Unless it is refused, its outcome has the type in brackets."""

    __slots__ = ()
