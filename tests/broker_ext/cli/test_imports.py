"""A command that only asks the running broker does not pay for importing the storage engine."""

import subprocess
import sys

import pytest

from broker_ext.testing import BackgroundBroker

PROGRAM = """
import sys
from broker_ext.cli import app

for command in sys.argv[2:]:
    assert not app([*command.split(), "--config", sys.argv[1]], standalone_mode=False), command
    assert "storage.engine" not in sys.modules, command
"""
COMMANDS = (
    *("health", "problems", "events", "history", "figures", "sessions", "groups", "retained"),
    *("publish a b", "reload", "reload --dry-run", "outbox backlog", "delayed", "silent"),
)


@pytest.mark.thorough
@pytest.mark.unix_socket
def test_no_question_to_the_broker_loads_the_storage_engine(tmp_path):
    data, config = tmp_path / "data", tmp_path / "broker.yaml"
    config.write_text(f"plugins:\n  broker_ext.DurableSessionPlugin:\n    data: {data}\n")
    with BackgroundBroker(data=data):
        subprocess.run([sys.executable, "-c", PROGRAM, config, *COMMANDS], check=True)
