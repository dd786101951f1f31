"""Why an operation is not carried out.

CannotOperate   the text is one line for a person: what, and what to do
+-- NoBroker    no broker is running on the data directory
+-- NoAnswer    one is running, and does not answer
+-- Refused     the broker answers no
"""

from __future__ import annotations


class CannotOperate(Exception):
    """An operation cannot be carried out."""


class NoBroker(CannotOperate):
    """No broker is running on the data directory."""


class NoAnswer(CannotOperate):
    """A broker is running, and does not answer."""


class OperationRefused(CannotOperate):
    """The broker answers no. code: in the style of HTTP. The text has our own words."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
