"""Lets the consumers that write to a batch one after another share one ``AdvanceMany``.

A broadcast makes thousands of sessions claim a message and settle the previous message. An
operation and a callback object for each session would take a tenth of the broker's CPU time.
"""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, cast

from storage.api import Advance, AdvanceMany, Outcome

type StepDone[_Context] = Callable[[int, _Context, Outcome], None]
"""Called with a step's consumer id, the context that was submitted with it, and its outcome."""

log = logging.getLogger("amqtt_durable.store")


class SharedSteps:
    """An ``AdvanceMany``, and its callback, which passes each step's outcome on.

    done, contexts: the callback and the context of each step.
    """

    __slots__ = ("contexts", "done", "op")

    def __init__(self) -> None:
        self.op = AdvanceMany([])
        self.done: list[StepDone[Any]] = []
        self.contexts: list[object] = []

    def __call__(self, outcome: Outcome) -> None:
        # The whole operation never fails: it is retried, or taken apart.
        outcomes = cast("list[Outcome]", outcome)
        each = zip(self.op.steps, self.done, self.contexts, outcomes, strict=True)
        for step, done, context, of_step in each:
            try:
                done(step[0], context, of_step)
            except Exception:
                # a bug in one session: the other sessions still get their outcomes
                log.exception("a callback after a commit failed")

    def taken_apart(self) -> Iterator[tuple[Advance, Callable[[Outcome], None]]]:
        """Yield an operation and a callback for each step."""
        for step, done, context in zip(self.op.steps, self.done, self.contexts, strict=True):
            yield Advance.of(step), partial(done, step[0], context)
