"""A reload gives new credentials neither to a former address, nor the backlog of lost filters."""

import asyncio
import re
from dataclasses import fields

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.cli.configuration import read_yaml, serving_config
from broker_ext.config.access import JwtOptions
from broker_ext.config.bridges import BridgeOptions
from broker_ext.config.cluster import ClusterSettings
from broker_ext.config.marks import ROLE
from broker_ext.config.settings import read_settings
from broker_ext.config.sinks import SINK_TYPES, BridgeSettings, TlsSettings, WebhookSettings
from broker_ext.config.yaml_file import PLUGIN, our_options
from broker_ext.plugin.pending_edits import PendingEdits
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.plugin.sending_parts import BRIDGE_SINK, HOOK, HUB, ISSUER, PARTS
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
            file.unlink,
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
@pytest.mark.promise("P24e")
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


@pytest.mark.main_path
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.promise("P24f")
def test_a_file_that_has_gone_proves_no_rotation(part, started):
    edits, file = started(part)
    file.unlink()
    (refusal,) = edits.review().refusals.values()
    assert "is missing" in refusal


def test_options_without_a_file_can_rotate_their_secrets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (secret := tmp_path / "secret").write_text("first")
    edits = PendingEdits(None, read_settings(PARTS["token"]))
    secret.write_text("second")
    refusals, digests = edits.review()
    assert (refusals, len(digests)) == ({}, 1)


UNRELATED_TO_ACCOUNTS = {
    WebhookSettings: "name start timeout retry outstanding qos0 body workers dead_letter_on",
    BridgeSettings: (
        "name start timeout retry outstanding qos0 version qos retain keep_alive inflight"
    ),
    TlsSettings: "ca_file key_file check_hostname ca_path alpn",  # `tls` is compared as a whole
    BridgeOptions: (
        "name version clean_start session_expiry try_private retain retained_sync keep_alive "
        "inflight max_messages_per_second max_packet_bytes max_delivery_attempts ack_timeout "
        "connect_timeout reconnect_delay max_reconnect_delay state_topic local_state_topic"
    ),
    ClusterSettings: (
        "name address server_reference ca_file key_file handshake_first bootstrap log_name "
        "log_max_bytes log_max_age spread_after"
    ),
    JwtOptions: "issuer audience key_file jwks_url ca_file user_claim refresh audience_claim",
}


@pytest.mark.main_path
@pytest.mark.parametrize("section", sorted({*UNRELATED_TO_ACCOUNTS, *SINK_TYPES.values()}, key=str))
def test_each_option_has_a_role_for_the_account_or_is_known_to_have_none(section):
    """Mark a new option with NAMES_ACCOUNT or SENDS_SECRET, or add it to the list above."""
    unmarked = {one.name for one in fields(section) if ROLE not in one.metadata}
    assert unmarked == set(UNRELATED_TO_ACCOUNTS[section].split())


def in_use(service):
    """The credentials of a broker with the options of ``with_each_part``, as text."""
    (keys,), credentials = service._access.signing_keys, service.credentials
    accounts = [sink.sender.account for sink in service.broker.sinks.sinks]
    return repr((accounts, credentials.diallers["hub"].password, keys.proxy.password))


def with_each_part(tmp_path):
    """Write a configuration whose four parts send the file `secret`, and return both files."""
    (secret := tmp_path / "secret").write_text("ann:first")
    file, address = tmp_path / "broker.yaml", f"127.0.0.1:{free_port()}"
    hook = {"url": f"http://{address}/old", "header_files": {"Authorization": str(secret)}}
    hub = {"addresses": [f"ws://{address}/old"], "password_file": str(secret)}
    proxy = {"proxy": f"http://{address}/old", "proxy_auth_file": str(secret)}
    host, port = address.split(":")
    sink = {"host": host, "port": int(port), "topic_prefix": "/old", "password_file": str(secret)}
    options = {
        "sinks": {"erp": HOOK | hook, "up": BRIDGE_SINK | sink},
        "bridges": {"hub": HUB | hub},
        "access": {"jwt": ISSUER | proxy | {"jwks_url": f"https://{address}/"}},
    }
    file.write_text(yaml.safe_dump({"plugins": {PLUGIN: options}}))
    return file, secret, address


async def test_reload_keeps_the_secrets_of_edited_addresses_and_names_the_others(tmp_path):
    file, secret, address = with_each_part(tmp_path)
    text = file.read_text()
    async with DurableBroker(tmp_path, bind=f"127.0.0.1:{free_port()}", config=file) as broker:
        service = broker.plugin._service

        def count(word):
            return in_use(service).count(word)

        secret.write_text("ann:second")
        file.write_text(text.replace("/old", "/new"))
        refused = await command(tmp_path, "reload")
        assert (refused.exit_code, count("first")) == (1, 4)
        file.write_text(text)
        for words, reloaded in (["--dry-run"], 0), ([], 4):
            done = await command(tmp_path, "reload", *words)
            assert (done.exit_code, count("second")) == (0, reloaded)
            assert f"sink 'erp' has new credentials, for http://{address}\n" in done.output
            assert f"bridge 'hub' has new credentials, for ws://{address}\n" in done.output
        assert "new credentials" not in (await command(tmp_path, "reload")).output


@pytest.mark.main_path
@pytest.mark.promise("P24g")
async def test_a_second_start_with_the_same_options_reads_only_what_a_reload_would(tmp_path):
    """An embedded cluster node restarts itself in this way."""
    file, secret, _ = with_each_part(tmp_path)
    text = file.read_text()
    async with DurableBroker(tmp_path, bind=f"127.0.0.1:{free_port()}", config=file) as broker:
        service = broker.plugin._service

        async def restart():
            await service._amqtt_broker.shutdown()
            await service._amqtt_broker.start()

        file.write_text(text.replace("/old", "/new"))
        await restart()
        secret.write_text("ann:second")
        await restart()
        assert len((await service._reload(service._access)).failures) == 4
        assert in_use(service).count("first") == 4
        file.write_text(text)
        await restart()
        assert in_use(service).count("second") == 4


def test_serve_tells_the_plugin_of_its_file(tmp_path):
    file = write(tmp_path, "webhook", 1, ["orders/#"])
    config = serving_config(read_yaml(file), file=file)
    assert read_settings(our_options(config)).config_file == file
