"""What a program is told about its variables, and the rotation of a token in a shared file."""

import sys

import pytest

from broker_ext import DurableBroker
from tests.broker_ext.attach.network import TOKEN, started
from tests.support import manual
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.mark.main_path
@pytest.mark.promise("P26k")
@pytest.mark.parametrize("name", ["TOKEN", "TOKEN_FILE", "CA_FILE"])
def test_quotes_in_a_variable_are_named_and_its_value_is_not(site, monkeypatch, caplog, name):
    caplog.set_level("DEBUG")
    monkeypatch.setenv(f"AMQTT_DURABLE_{name}", f'"{TOKEN}"')
    with (
        site.serving(**site.certify()),
        pytest.raises(RuntimeError, match=f"AMQTT_DURABLE_{name} begins with a quote") as raised,
    ):
        site.program().publish_blocking("t", "")
    assert TOKEN not in f"{raised.value} {caplog.text}"


def test_quotes_around_the_url_are_named():
    with pytest.raises(ValueError, match="begins with a quote"):
        DurableBroker(attach="'https://broker:8443'")


def test_a_token_may_have_quotes_and_a_wrong_token_need_not(site, monkeypatch):
    site.tokens.write_text(f'"{TOKEN}"')
    with site.serving():
        with pytest.raises(RuntimeError, match=r"attach_token_file$"):
            site.program().publish_blocking("t", "")
        monkeypatch.setenv("AMQTT_DURABLE_TOKEN", f'"{TOKEN}"')
        site.program().publish_blocking("t", "")


def test_a_file_without_a_certificate_is_named_by_its_variable(site):
    (site.folder / "ca.pem").write_text("nothing")
    with pytest.raises(RuntimeError, match=r"^AMQTT_DURABLE_CA_FILE .*ca\.pem: no certificate"):
        DurableBroker(attach="https://127.0.0.1:1").publish_blocking("t", "")


@pytest.mark.campaign
@pytest.mark.skipif(sys.platform != "linux", reason="the manual uses GNU sed")
def test_the_manuals_rotation_of_a_shared_file_has_no_gap_and_ends_the_old_token(site, monkeypatch):
    (data := site.folder / "data").mkdir()
    site.tokens = site.tokens.rename(data / "attach.token")
    monkeypatch.setenv("AMQTT_DURABLE_DATA", str(data))
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN_FILE", str(site.tokens))
    blocks = [one.splitlines() for one in manual.blocks("remote", "sh") if "sed -i" in one]
    commands = [line for block in blocks for line in block if not line.startswith("#")]
    with site.serving():
        program, got = site.program(), set()
        program.handler("app", "s/#")(lambda message: got.add(message.payload))
        with started(program):
            for number, command in enumerate(commands):
                manual.sh(command)
                site.program().publish_blocking("s/1", number)  # on a new connection
            wait_until(lambda: len(got) == len(commands))
        assert site.status(TOKEN) == 401
