"""Translates a mosquitto.conf, and inspects the result."""

import pytest

from broker_ext.mosquitto.conf import read_conf
from broker_ext.mosquitto.translate import translate
from tests.broker_ext.access.deployment import write

OPEN = "listener 1\nallow_anonymous true\n"


def access(translation):
    return list(translation.options["access"]["listeners"].values())


@pytest.fixture(autouse=True)
def _in_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def translated(text):
    return translate(read_conf(write("mosquitto.conf", text)))


def said(translation):
    return "\n".join(translation.notes)
