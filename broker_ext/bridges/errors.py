"""The error of a bridge."""


class BridgeError(Exception):
    """A connection cannot be made, or has to end. The text is for operators, and has no secret."""
