"""The method ``subscribe``, which the plugin and the broker object offer."""

from collections.abc import Iterable
from typing import overload

from broker_ext.inline.subscription import InlineSubscription
from broker_ext.values.decoders import PayloadDecoder, PayloadType


class SubscriptionHost:
    """An object on which a program subscribes."""

    @overload
    def subscribe(
        self,
        name: str | None,
        filters: str | Iterable[str],
        *,
        max_inflight: int | None = None,
        payload: None = None,
    ) -> InlineSubscription[bytes]: ...

    @overload
    def subscribe[Data](
        self,
        name: str | None,
        filters: str | Iterable[str],
        *,
        max_inflight: int | None = None,
        payload: PayloadType[Data],
    ) -> InlineSubscription[Data]: ...

    @overload
    def subscribe[Data](
        self,
        name: str | None,
        filters: str | Iterable[str],
        *,
        max_inflight: int | None = None,
        payload: PayloadDecoder[Data],
    ) -> InlineSubscription[Data]: ...

    def subscribe(
        self,
        name: str | None,
        filters: str | Iterable[str],
        *,
        max_inflight: int | None = None,
        payload: object = None,
    ) -> InlineSubscription:
        """Return a subscription for this program. Use it in an ``async with`` block.

        From the first use of a name on, the broker queues matching messages until the program
        acknowledges them, also across restarts. The ACL does not apply.

        name: identifies the subscription. Operators see it as the session ``$inline/NAME``. With
            None, the subscription is temporary: nothing is stored, and ``ack`` is not needed.
        filters: the topic filters. They replace the filters of the last use of this name. A level
            such as ``{room}`` is a ``+`` whose value is in ``message.params``.
        max_inflight: how many messages may be unacknowledged. By default, the broker's option.
        payload: the type of ``message.data``, or a function that decodes the bytes, as for
            ``handler``. A message that does not fit is rejected, and the iteration skips it.

        Raises:
            TypeError, ValueError: an argument is invalid.
            RuntimeError: the broker is not running, is a standby, or is a shard other than 0, or
                an attached program passes a name.
        """
        return self._subscribe(name, filters, max_inflight, payload)

    def _subscribe(
        self,
        name: str | None,
        filters: str | Iterable[str],
        max_inflight: int | None,
        payload: object,
    ) -> InlineSubscription:
        raise NotImplementedError
