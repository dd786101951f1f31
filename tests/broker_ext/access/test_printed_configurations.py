"""The access settings of each configuration in the manual and in interop/ pass the start."""

import re
import textwrap
from pathlib import Path

import pytest

from broker_ext.access.acl import read_acl
from broker_ext.config.yaml_file import read_config
from broker_ext.hosting.broker import checked_config
from broker_ext.hosting.start import create_broker
from broker_ext.plugin.plugin import DurableSessionPlugin
from tests.broker_ext.access.deployment import printed, users, write
from tests.broker_ext.access.tokens import pem
from tests.support.amqtt_broker import DURABLE
from tests.support.manual import PAGES, blocks

pytestmark = pytest.mark.thorough

INTEROP = Path(__file__).parents[3] / "interop"
TEXTS = {
    f"{page.stem}-{number}": textwrap.dedent(text)
    for page in sorted(PAGES.glob("*.md"))
    for number, text in enumerate(blocks(page.stem, "yaml"))
} | {file.name: file.read_text("utf-8") for file in sorted(INTEROP.glob("*/*.yaml"))}
CONFIGURATIONS = {
    name: text for name, text in TEXTS.items() if re.search("(?m)^(plugins|listeners):", text)
}
ACLS = [
    text
    for page in sorted(PAGES.glob("*.md"))
    for text in blocks(page.stem, "text")
    if re.search("(?m)^(pattern|topic) (read|write|deny)", text)
]
FILES = {
    "password_file": "passwd",
    "acl_file": "acl",
    "denied_users_file": "denied",
    "certfile": "server.crt",
    "keyfile": "server.key",
    "cafile": "ca.crt",
    "crl_file": "ca.crl",
    "key_file": "keys",
}


def with_local_files(section):
    return {
        name: with_local_files(value) if isinstance(value, dict) else FILES.get(name, value)
        for name, value in section.items()
    }


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize("name", CONFIGURATIONS)
async def test_a_printed_configuration_is_not_refused(name):
    """The check opens no port. The options that name other servers are left out."""
    write("passwd", users("alice"))
    write("acl", printed("acl", "acl"))
    write("denied", "")
    write("keys", pem("ES256"))
    config = with_local_files(read_config(write("broker.yaml", CONFIGURATIONS[name])))
    plugins = config.setdefault("plugins", {})
    ours = plugins.get(DURABLE) or {}
    plugins[DURABLE] = {one: ours[one] for one in ours.keys() & {"access", "expand_env"}}
    broker = create_broker(checked_config("data", None, config, {}))
    try:
        assert DurableSessionPlugin.of(broker).check()
    finally:
        await broker.plugins_manager.close()


@pytest.mark.parametrize("text", ACLS)
def test_a_printed_acl_needs_no_client_ids(text):
    assert not read_acl(write("acl", text)).trusts_client_ids
