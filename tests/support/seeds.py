"""The seed of the random tests. It is fixed, so that a change fails only for its own faults."""

import os
import secrets

VARIABLE = "AMQTT_DURABLE_SEED"
"""A number repeats the decisions of a run. With `random`, each test draws a new seed."""


def is_random(*, long):
    given = os.environ.get(VARIABLE)
    return given == "random" if given else long


def choose_seed(*, long):
    seed = secrets.randbits(32) if is_random(long=long) else int(os.environ.get(VARIABLE) or 1)
    print(f"{VARIABLE}={seed}")  # noqa: T201 - pytest shows it when the test fails
    return seed
