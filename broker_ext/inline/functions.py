"""Checks a function that the program passes to ``handler`` or ``subscribe``."""

import inspect
from collections.abc import Callable

from broker_ext.system.signatures import signature_of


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
