"""The commands of `amqtt-durable`, for tests that run them without a subprocess."""

from functools import cache

from typer.main import get_command

commands_of = cache(get_command)
"""Cached, because Typer takes longer to build the commands than most commands take to run."""
