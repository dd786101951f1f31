"""Gives messages their ``data`` and ``params``, for handlers and for ``subscribe``.

A type or a decoder may run the program's code. So messages are read where the program gets them: in
the handler's thread or task, in the attached process, or in the task that iterates.
"""

from collections.abc import Callable, Sequence
from typing import Self

from broker_ext.inline.failures import InvalidPayload
from broker_ext.inline.message import InlineMessage
from broker_ext.inline.named_levels import NamedLevels
from broker_ext.values.decoders import decoder_of


class MessageReader:
    """Applies the named levels and the argument ``payload``. Raises TypeError or ValueError.

    filters: the filters as MQTT writes them.
    is_needed: whether ``read`` does anything.
    """

    def __init__(self, filters: Sequence[str], payload: object) -> None:
        self._arguments = filters, payload
        levels = NamedLevels(filters)
        self.filters = levels.filters
        self.is_needed = levels.has_names or payload is not None
        self._params = levels.params if levels.has_names else None
        self._decode = None if payload is None else decoder_of(payload)

    def __reduce__(self) -> tuple[type[Self], tuple[Sequence[str], object]]:
        """``Process(target=broker.run)`` may pickle the handlers, which a decoder prevents."""
        return type(self), self._arguments

    def read(self, message: InlineMessage) -> bool:
        """Complete a message, or reject the message and return False.

        Raises each exception of the decoder that does not mean a bad payload.
        """
        if (decode := self._decode) is not None:
            try:
                message.data = decode(message.payload)
            except (ValueError, RecursionError) as error:
                message.reject(InvalidPayload(_reason(error, message.payload)))
                return False
        if (params := self._params) is not None:
            message.params = params(message.topic)
        return True

    def call(self, function: Callable[[InlineMessage], object], message: InlineMessage) -> object:
        """Call a handler's function, if the payload fits."""
        return function(message) if self.read(message) else None

    def call_with_list(
        self, function: Callable[[list[InlineMessage]], object], messages: list[InlineMessage]
    ) -> object:
        """Call the function of a handler with ``batch``, if any payload fits."""
        fitting = [message for message in messages if self.read(message)]
        return function(fitting) if fitting else None


def _reason(error: Exception, payload: bytes) -> str:
    if isinstance(error, RecursionError):
        return "the payload is nested too deeply"
    return str(error) if payload else "the payload is empty"
