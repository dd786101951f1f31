"""Reads and checks the parameters of a user's function, without evaluating its annotations.

An annotation may name something that exists only for a type checker.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from types import FunctionType, MethodType


def signature_of(function: Callable[..., object], *, follow_wrapped: bool) -> inspect.Signature:
    """Return a signature to bind arguments to. Raises as ``inspect.signature``."""
    plain = _unannotated(function, follow_wrapped)
    return inspect.signature(plain, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def _unannotated(function: Callable[..., object], follow_wrapped: bool) -> Callable[..., object]:
    """Return a function with the same parameters. In each format, ``inspect.signature`` runs the
    annotations once, which would also carry out a lazy import."""
    match function:
        case FunctionType() if follow_wrapped and hasattr(function, "__wrapped__"):
            return _unannotated(inspect.unwrap(function), follow_wrapped)
        case FunctionType(__code__=code, __defaults__=defaults, __closure__=closure):
            return FunctionType(code, {}, None, defaults, closure, function.__kwdefaults__)
        case MethodType():
            return MethodType(_unannotated(function.__func__, follow_wrapped), function.__self__)
        case partial():
            inner = _unannotated(function.func, follow_wrapped)
            return partial(inner, *function.args, **function.keywords)
        case object(__call__=MethodType() as method):
            return _unannotated(method, follow_wrapped)
    return function


def check_function(role: str, function: Callable[..., object]) -> None:
    """Refuse a function whose every call would fail, or would return without running its body.

    Evaluates no annotation, whose names may exist only for a type checker. Raises TypeError.
    """
    if not callable(function):
        raise TypeError(f"{role} is not callable")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{role} must not use yield")
    try:
        # A decorator's wrapper may supply further arguments of the function that it wraps.
        signature = signature_of(function, follow_wrapped=False)
    except ValueError:
        return  # some built-in functions have no signature
    try:
        signature.bind(None)
    except TypeError:
        raise TypeError(f"{role} must take exactly one argument") from None
