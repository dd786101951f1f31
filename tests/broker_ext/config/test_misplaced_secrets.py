"""A refused start names the option in which a secret is misplaced, and not the secret (P13)."""

from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from broker_ext.cli.application import app
from tests.support.amqtt_broker import DURABLE

pytestmark = pytest.mark.thorough

PRIVATE = "Zq7-not-for-the-log"
HOOK = {"type": "webhook", "url": "https://127.0.0.1:1/", "filters": ["a"]}
BRIDGE = {"addresses": ["mqtt://127.0.0.1:1"], "topics": [{"pattern": "a"}], "username": "edge"}
JWT = "plugins:\n  amqtt.contrib.jwt.UserAuthJwtPlugin:\n    user_claim: sub\n    secret_key: "


def ours(**options):
    return yaml.safe_dump({"plugins": {DURABLE: options}})


MISPLACED = {
    "secret_file": ours(sinks={"a": HOOK | {"secret_file": PRIVATE}}),
    "header_files": ours(sinks={"a": HOOK | {"header_files": {"Key": f"Bearer a/{PRIVATE}"}}}),
    "headers": ours(sinks={"a": HOOK | {"headers": f"Key: {PRIVATE}"}}),
    "password_file": ours(bridges={"a": BRIDGE | {"password_file": PRIVATE}}),
    "cluster": ours(cluster=f"nats://node:{PRIVATE}@127.0.0.1:1"),
    "keyfile": f"listeners: {{default: {{keyfile: '-----BEGIN PRIVATE KEY----- {PRIVATE}'}}}}",
    "password:": f"plugins:\n  {DURABLE}:\n    access: {{password:{PRIVATE}}}",
    "not a mapping": f"alice:{PRIVATE}",
    "alias": f"{JWT}*{PRIVATE}",
    "tag": f"{JWT}!{PRIVATE}",
    "secret_key": f"{JWT}[{PRIVATE}]",
}


@pytest.mark.parametrize("named", MISPLACED)
def test_a_refusal_does_not_quote_a_secret(named, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("broker.yaml").write_text(MISPLACED[named])
    ended = CliRunner().invoke(app, "serve --config broker.yaml --check-config")
    assert ended.exit_code == 1
    assert named in ended.output
    assert PRIVATE not in ended.output
