"""Why an operation is not carried out.

CannotOperate           the text is one line that says what failed and what to do
+-- NoBroker            no broker is running on the data directory
+-- NoAnswer            a broker is running, but does not answer
+-- OperationRefused    the broker refuses the operation
    +-- ShardUnanswered a shard has got the request, and has not answered
"""

from typing import Final

CONTINUE_AT: Final = "; the search has run out of time, and can continue at "
"""In the refusal of an unfinished search, this text precedes the date that was reached."""
MAY_BE_DONE: Final = "it may have been carried out"
"""What an operator is told of a change whose response is missing."""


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


class ShardUnanswered(OperationRefused):
    """A shard has not answered a request that it may have received."""


def continuation_of(refusal: OperationRefused) -> str:
    """Return the ISO date at which an unfinished search continues, or "" for another refusal."""
    reason, _, date = str(refusal).rpartition(" ")
    return date if f"{reason} ".endswith(CONTINUE_AT) else ""
