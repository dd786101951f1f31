"""A reload gives new credentials neither to a former address, nor the backlog of lost filters."""

import asyncio
import re

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.cli.configuration import read_yaml, serving_config
from broker_ext.config.settings import read_settings
from broker_ext.config.yaml_file import PLUGIN, our_options
from broker_ext.plugin.pending_edits import PendingEdits
from tests.broker_ext.admin.control_socket import command
from tests.support.ports import free_port

pytestmark = [pytest.mark.promise("P24"), pytest.mark.thorough, pytest.mark.unix_socket]


def write(folder, kind, port, filters, name="erp"):
    token = str(folder / "token")
    sink = {"url": f"http://127.0.0.1:{port}/", "header_files": {"Authorization": token}}
    if kind == "bridge":
        sink = {"host": "127.0.0.1", "port": port, "username": "u", "password_file": token}
    sinks = {name: {"type": kind, "filters": filters, **sink}}
    (file := folder / "broker.yaml").write_text(
        yaml.safe_dump({"plugins": {PLUGIN: {"sinks": sinks}}})
    )
    return file


@pytest.mark.parametrize("kind", ["webhook", "bridge"])
async def test_a_reload_keeps_the_credentials_of_a_sink_that_is_losing_a_filter(kind, tmp_path):
    port, data = free_port(), tmp_path / "d"
    (token := tmp_path / "token").write_text("acme")
    file = write(tmp_path, kind, port, ["orders/#"])

    async def failures():
        preview = await asyncio.to_thread(call, data, "reload_dry_run")
        result = await asyncio.to_thread(call, data, "reload")
        assert preview["failures"] == result["failures"]
        return result["failures"]

    async with DurableBroker(data, bind=f"127.0.0.1:{free_port()}", config=file) as broker:
        (sink,) = broker.plugin._service.broker.sinks.sinks
        write(tmp_path, kind, port, ["weather/#"])
        assert await failures() == []
        token.write_text("globex")
        for edit in (
            lambda: write(tmp_path, kind, port, ["weather/#"]),
            lambda: write(tmp_path, kind, port + 1, ["orders/#"], name="other"),
            lambda: file.write_text("plugins: ["),
        ):
            edit()
            (failure,) = await failures()
            assert "restart the broker" in failure
            assert b"acme" in sink.sender.account
        write(tmp_path, kind, port, ["orders/#", "weather/#"])
        assert await failures() == []
        assert b"globex" in sink.sender.account
        write(tmp_path, kind, port, ["orders/#"], name="renamed")
        token.write_text("rotated")
        assert await failures() == []
        assert b"rotated" in sink.sender.account
        file.unlink()
        token.write_text("third")
        assert await failures() == []


PROXY = {"proxy": "http://old:3128", "proxy_auth_file": "secret"}
ISSUER = {"issuer": "i", "audience": "a", "jwks_url": "https://keys/", **PROXY}
HOOK = {"type": "webhook", "url": "https://old/path", "filters": ["a"]}
HUB = {"addresses": ["mqtts://old"], "topics": [{"pattern": "a"}], "username": "ann"}
BRIDGE_SINK = {"type": "bridge", "host": "old", "filters": ["a"], "username": "ann"}
PARTS = {
    "token": {"sinks": {"erp": HOOK | {"header_files": {"Authorization": "secret"}}}},
    "signature": {"sinks": {"erp": HOOK | {"secret_file": "secret"}}},
    "certificate": {"sinks": {"erp": HOOK | {"tls": {"cert_file": "secret"}}}},
    "proxy": {"sinks": {"erp": HOOK | PROXY | {"url": "https://vendor/"}}},
    "bridge sink": {"sinks": {"erp": BRIDGE_SINK | {"password_file": "secret"}}},
    "bridge": {"bridges": {"hub": HUB | {"password_file": "secret"}}},
    "bridge certificate": {"bridges": {"hub": HUB | {"tls": {"cert_file": "secret"}}}},
    "cluster": {
        "cluster": {"name": "a", "servers": ["nats://u:path@old"], "credentials": "secret"}
    },
    "jwt": {"access": {"jwt": ISSUER}},
    "jwt of a listener": {"access": {"listeners": {"default": {"jwt": ISSUER}}}},
}


@pytest.fixture
def started(tmp_path, monkeypatch):
    """Return a function that starts with the options of a part, and then replaces the secret."""
    monkeypatch.chdir(tmp_path)
    file, secret = tmp_path / "broker.yaml", tmp_path / "secret"

    def start(part):
        secret.write_text("first")
        file.write_text(yaml.safe_dump({"plugins": {PLUGIN: PARTS[part]}}))
        edits = PendingEdits(file, read_settings(PARTS[part]))
        assert edits.review() == ({}, {})
        secret.write_text("second")
        return edits, file

    return start


@pytest.mark.main_path
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize(("old", "new"), [("old", "new"), ("secret", "other"), ("plugins:", "[")])
def test_a_new_secret_is_refused_until_the_file_has_its_address_again(part, old, new, started):
    edits, file = started(part)
    text = file.read_text()
    file.write_text(re.sub(rf"\b{old}(?!_)", new, text))
    refusals, digests = edits.review()
    assert (len(refusals), digests) == (1, {})
    file.write_text(text + "listeners: {}")
    (line,) = edits.note_reloaded(edits.review(), failed=())
    assert "old" in line
    assert "path" not in line
    assert edits.review() == ({}, {})


@pytest.mark.parametrize(
    ("before", "after", "is_refused"),
    [
        (None, {"Content-Type": "application/json"}, False),
        ({"X-Tenant": "acme"}, {"X-Tenant": "acme", "Accept": "*/*"}, False),
        ({"X-Tenant": "acme"}, {"X-Tenant": "globex"}, True),
    ],
)
def test_an_added_header_does_not_hold_back_a_token(
    before, after, is_refused, started, monkeypatch
):
    hook = PARTS["token"]["sinks"]["erp"]
    if before:
        monkeypatch.setitem(hook, "headers", before)
    edits, file = started("token")
    sinks = {"erp": hook | {"headers": after}}
    file.write_text(yaml.safe_dump({"plugins": {PLUGIN: {"sinks": sinks}}}))
    assert bool(edits.review().refusals) == is_refused


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("ann", "bob", True),
        ("pattern: a", "pattern: b", True),
        ("hub:", "renamed:", False),
        ("- mqtts://old", "- mqtts://old\n        - mqtts://spare", False),
    ],
)
def test_which_edits_of_a_bridge_hold_back_its_password(old, new, is_refused, started):
    edits, file = started("bridge")
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))
    assert bool(edits.review().refusals) == is_refused


def test_a_secret_whose_reload_has_failed_is_still_new(started):
    edits, file = started("token")
    review = edits.review()
    assert edits.note_reloaded(review, failed=review.digests) == []
    file.write_text(file.read_text().replace("/path", "/other"))
    assert edits.review().refusals


async def test_reload_keeps_the_secrets_of_edited_addresses_and_names_the_others(tmp_path):
    (secret := tmp_path / "secret").write_text("ann:first")
    file, address = tmp_path / "broker.yaml", f"127.0.0.1:{free_port()}"
    hook = {"url": f"http://{address}/old", "header_files": {"Authorization": str(secret)}}
    hub = {"addresses": [f"ws://{address}/old"], "password_file": str(secret)}
    proxy = {"proxy": f"http://{address}/old", "proxy_auth_file": str(secret)}
    options = {
        "sinks": {"erp": HOOK | hook},
        "bridges": {"hub": HUB | hub},
        "access": {"jwt": ISSUER | proxy | {"jwks_url": f"https://{address}/"}},
    }
    file.write_text(text := yaml.safe_dump({"plugins": {PLUGIN: options}}))
    async with DurableBroker(tmp_path, bind=f"127.0.0.1:{free_port()}", config=file) as broker:
        service = broker.plugin._service

        def count(word):
            (keys,) = service._access.signing_keys
            used = service._senders["erp"].account, service._diallers["hub"].password
            return repr((used, keys._proxy.password)).count(word)

        secret.write_text("ann:second")
        file.write_text(text.replace("/old", "/new"))
        refused = await command(tmp_path, "reload")
        assert (refused.exit_code, count("first")) == (1, 3)
        file.write_text(text)
        for words, reloaded in (["--dry-run"], 0), ([], 3):
            done = await command(tmp_path, "reload", *words)
            assert (done.exit_code, count("second")) == (0, reloaded)
            assert f"sink 'erp' has new credentials, for http://{address}\n" in done.output
            assert f"bridge 'hub' has new credentials, for ws://{address}\n" in done.output
        assert "new credentials" not in (await command(tmp_path, "reload")).output


def test_serve_tells_the_plugin_of_its_file(tmp_path):
    file = write(tmp_path, "webhook", 1, ["orders/#"])
    config = serving_config(read_yaml(file), file=file)
    assert read_settings(our_options(config)).config_file == file
