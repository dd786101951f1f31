"""The commands of `amqtt-durable`, for tests that run them in their own process."""

from functools import cache

from typer.main import get_command

commands_of = cache(get_command)
"""Typer builds all commands for each call, which takes longer than most of them."""
