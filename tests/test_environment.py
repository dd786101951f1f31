"""No test sees the user's settings."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[1] / "pyproject.toml"

PROBE = """
import os
from pathlib import Path

AT_IMPORT = dict(os.environ)

def test_probe():
    assert not {"AMQTT_DURABLE_DATA", "MQTT_PASSWORD"} & AT_IMPORT.keys()
    assert not Path(AT_IMPORT["XDG_CONFIG_HOME"], "mosquitto_pub").exists()
    assert AT_IMPORT["AMQTT_DURABLE_SEED"] == "7"
"""


@pytest.mark.campaign
def test_a_test_in_any_folder_sees_only_the_settings_for_tests(tmp_path):
    (tmp_path / "test_probe.py").write_text(PROBE)
    (tmp_path / "mosquitto_pub").write_text("-u operator\n")
    settings = {
        "AMQTT_DURABLE_DATA": str(tmp_path / "store"),
        "AMQTT_DURABLE_SEED": "7",
        "MQTT_PASSWORD": "secret",
        "XDG_CONFIG_HOME": str(tmp_path),
    }
    command = [sys.executable, "-m", "pytest", "-c", PROJECT, "--confcutdir=.", "test_probe.py"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | settings, check=True)
