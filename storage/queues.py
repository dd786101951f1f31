"""An import path of earlier releases. New code imports the public names from ``broker_ext``."""

from storage.commit.queues import Producer, Worker

__all__ = ["Producer", "Worker"]
