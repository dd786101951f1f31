"""Simulates a bug in a background task."""

import asyncio

from storage.system import tasks
from tests.support.waiting import until


class Bug(Exception):
    """An exception that no part of the broker expects."""


class FailingOnce:
    """Makes the next call of a method raise ``Bug``, and shortens the pause before a restart.

    task: only calls from the task whose name ends with this text fail, and are counted.
    """

    def __init__(self, monkeypatch, owner, name, task=""):
        self.calls = 0
        method = getattr(owner, name)

        def call(*arguments, **named):
            current = asyncio.current_task()
            if current is not None and current.get_name().endswith(task):
                self.calls += 1
                if self.calls == 1:
                    raise Bug
            return method(*arguments, **named)

        monkeypatch.setattr(owner, name, call)
        monkeypatch.setattr(tasks, "RESTART_S", 0.01)

    async def repeated(self):
        """Wait until the method has failed, and has been called again."""
        await until(lambda: self.calls > 1)
