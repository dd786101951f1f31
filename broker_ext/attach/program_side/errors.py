"""How an attached program learns that its broker is absent.

RuntimeError
    BrokerUnavailable
        RequestNotApplied, which is also a StoreUnavailable
"""

from storage.api.errors import StoreUnavailable


class BrokerUnavailable(RuntimeError):
    """An attached program's broker is absent, cannot write, or does not answer for 30 seconds.

    If the exception is also a ``StoreUnavailable``, the call has had no effect. Otherwise the
    broker may have carried out the call, or may still do so.
    """


class RequestNotApplied(StoreUnavailable, BrokerUnavailable):
    """A ``publish`` or a ``cancel`` has not reached the broker, or the store cannot write."""
