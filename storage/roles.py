"""An import path of the first release. New code imports these names from ``broker_ext``."""

from storage.commit.queues import Producer, Worker

__all__ = ["Producer", "Worker"]
