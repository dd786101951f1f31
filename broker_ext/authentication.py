"""An import path of the first release. New code imports these names from ``broker_ext``."""

from broker_ext.connections.authentication import Accepted, Challenge, Exchange

__all__ = ["Accepted", "Challenge", "Exchange"]
