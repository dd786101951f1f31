"""Why an operation is not carried out.

CannotOperate           the text is one line that says what failed and what to do
+-- NoBroker            no broker is running on the data directory
+-- NoAnswer            a broker is running, but does not answer
+-- OperationRefused    the broker refuses the operation
"""

from __future__ import annotations


class CannotOperate(Exception):
    """An operation cannot be carried out."""


class NoBroker(CannotOperate):
    """No broker is running on the data directory."""


class NoAnswer(CannotOperate):
    """A broker is running, and does not answer."""


class OperationRefused(CannotOperate):
    """The broker refuses the operation. The text never quotes another exception.

    code: The HTTP status of the response.
    """

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
