"""Checks a function that the program passes to ``handler`` or ``subscribe``."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from types import FunctionType, MethodType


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
        signature = inspect.signature(
            _unannotated(function), follow_wrapped=False, annotation_format=Format.STRING
        )
    except ValueError:
        return  # some built-in functions have no signature
    try:
        signature.bind(None)
    except TypeError:
        raise TypeError(f"{role} must take exactly one argument") from None


def _unannotated(function: Callable[..., object]) -> Callable[..., object]:
    """Return a function with the same parameters. In each format, ``inspect.signature`` runs the
    annotations once, which would also carry out a lazy import."""
    match function:
        case FunctionType(__code__=code, __defaults__=defaults, __closure__=closure):
            return FunctionType(code, {}, None, defaults, closure, function.__kwdefaults__)
        case MethodType():
            return MethodType(_unannotated(function.__func__), function.__self__)
        case partial():
            return partial(_unannotated(function.func), *function.args, **function.keywords)
        case object(__call__=MethodType() as method):
            return _unannotated(method)
    return function
