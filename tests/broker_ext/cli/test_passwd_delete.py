"""`passwd --delete` lets a running broker disconnect the user, or says that a reload is needed."""

import shutil

import pytest
from typer.testing import CliRunner

from broker_ext.access.hashes import quick_hash
from broker_ext.cli import app
from broker_ext.testing import BackgroundBroker
from tests.support.device import Device
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


def delete(file, user):
    done = CliRunner().invoke(app, ["passwd", str(file), user, "--delete"])
    assert done.exit_code == 0, done.output
    return done.output


def device(running, user):
    made = Device(running.port, user)
    made.paho.username_pw_set(user, "pw")
    return made


@pytest.mark.parametrize("is_in_data", [False, True])
def test_only_a_deletion_from_the_brokers_file_disconnects(tmp_path, monkeypatch, is_in_data):
    (data := tmp_path / "data").mkdir()
    file = (data if is_in_data else tmp_path) / "passwd"
    file.write_text("".join(f"{user}:{quick_hash(b'pw')}\n" for user in ("stolen", "other")))
    if not is_in_data:
        monkeypatch.setenv("AMQTT_DURABLE_DATA", str(data))
    with (
        BackgroundBroker(data=data, access={"password_file": str(file)}) as running,
        device(running, "stolen"),
        device(running, "other"),
    ):
        staging = shutil.copy(file, file.with_name("staging"))
        assert "`amqtt-durable reload` disconnects" in delete(staging, "stolen")
        assert sorted(running.clients()) == ["other", "stolen"]
        assert "has disconnected" in delete(file, "stolen")
        wait_until(lambda: list(running.clients()) == ["other"])
