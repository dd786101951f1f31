"""Imported by the fork server, to build the commands of `amqtt-durable` once for all children."""

import typer.main

from broker_ext.cli import app
from tests.support.commands import commands_of

commands_of(app)
typer.main.get_command = commands_of
