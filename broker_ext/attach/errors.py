"""How an attached program learns that its broker is absent.

RuntimeError
    BrokerUnavailable
        RequestNotSent, which is also a StoreUnavailable
"""

from storage.api.errors import StoreUnavailable


class BrokerUnavailable(RuntimeError):
    """The broker of an attached program is not running, has gone, or does not answer for 30 s.

    If the exception is also a ``StoreUnavailable``, the call has had no effect. Otherwise the
    broker may have carried out the call, or may still do so.
    """


class RequestNotSent(StoreUnavailable, BrokerUnavailable):
    """The broker has not received a ``publish`` or a ``cancel``."""
