"""Empty values and forgotten units, in each way of starting a broker."""

import asyncio
from pathlib import Path

import pytest
import yaml
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.config.settings import read_settings
from tests.broker_ext.access.deployment import Authority, write
from tests.support.amqtt_broker import DURABLE, running
from tests.support.processes import run

REFUSAL = "access.acl_file is empty"


@pytest.fixture(autouse=True)
def _acl(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("acl").write_text("pattern read cmd/%c\n")


def embedded(acl_file, **options):
    return running(Path("data"), options={"access": {"acl_file": acl_file}, **options})


def arguments(acl_file, **options):
    ours = {"data": "data", "access": {"acl_file": acl_file}, **options}
    Path("broker.yaml").write_text(yaml.safe_dump({"plugins": {DURABLE: ours}}))
    return "--config", "broker.yaml", "--bind", "127.0.0.1:0"


@pytest.mark.campaign
@pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.linux("shards"))])
def test_serve_and_its_check_refuse_an_emptied_option(shards):
    checked = run("serve", *arguments("acl", shards=shards, max_age=7), "--check-config")
    assert checked.code == 0
    assert checked.err.count("read as 7 seconds") == 1
    checked = run("serve", *arguments("", shards=shards), "--check-config")
    for ended in (checked, run("serve", *arguments("", shards=shards))):
        assert ended.code == 1
        assert REFUSAL in ended.err


@pytest.mark.campaign
async def test_an_encrypted_store_refuses_an_emptied_key_file():
    await asyncio.to_thread(run, "keygen", "keys")
    async with embedded("acl", seal_key_file="keys"):
        pass
    with pytest.raises(BrokerError, match="seal_key_file"):
        await embedded("acl", seal_key_file="").__aenter__()


@pytest.mark.campaign
async def test_health_and_the_log_name_a_blank_bind(caplog):
    async with running(Path("data"), listeners={"default": {"bind": None}}):
        health = await asyncio.to_thread(run, "health", "--data", "data")
    assert "no port is open: the bind of 'default' is blank" in health.out
    assert "listener 'default' has a blank bind" in caplog.text


TLS_FROM_A_VARIABLE = """
listeners:
  default:
    bind: 127.0.0.1:0
    ssl: ${TLS:-}
    certfile: server.crt
    keyfile: server.key
plugins:
  broker_ext.DurableSessionPlugin: {expand_env: true}
"""


async def test_a_listener_loses_tls_only_on_purpose(monkeypatch):
    async def start(tls, text=TLS_FROM_A_VARIABLE):
        monkeypatch.setenv("TLS", tls)
        write("broker.yaml", text)
        async with DurableBroker("data", config="broker.yaml"):
            pass

    Authority("ca").issue("server")
    await start("true")
    with pytest.raises(BrokerError, match=r"listeners\.default\.ssl is empty"):
        await start("")
    with pytest.raises(BrokerError, match="ssl"):
        await start("", TLS_FROM_A_VARIABLE.replace("${TLS:-}", ""))
    await start("false")


@pytest.mark.linux("a file name that is a space")
def test_a_path_of_white_space_is_empty_unless_it_exists():
    admin = {"admin": {"token_file": " "}}
    assert read_settings(admin).admin.token_file == ""
    with pytest.raises(ValueError, match="data is empty"):
        read_settings({"data": " "})
    Path(" ").touch()
    assert read_settings(admin).admin.token_file.isspace()
    assert read_settings({"data": " "}).data == " "


@pytest.mark.parametrize("name", ["default", "devices"])
def test_an_invalid_bind_names_its_listener(name):
    with pytest.raises(ValueError, match=f"listener '{name}': bind: an empty address"):
        DurableBroker("data", listeners={"other": {}, name: {"bind": ""}})


async def test_a_start_warns_of_a_short_session_expiry(caplog):
    async with running(Path("data"), session_expiry_interval=30):
        assert "session_expiry_interval is read as 30 second" in caplog.text
