"""What the rules of amqtt's TopicAccessControlListPlugin grant."""

import pytest
from amqtt.plugins.topic_checking import TopicAccessControlListPlugin

from tests.broker_ext.access.deployment import FILE_AUTH, deployed, may_publish, users, write
from tests.support.amqtt_broker import ACL_PLUGIN


class Subclass(TopicAccessControlListPlugin):
    async def topic_filtering(self, **question):
        return await super().topic_filtering(**question)


def granting(rule, plugin=ACL_PLUGIN):
    write("passwd", users("alice"))
    rules = {"alice": [rule]}
    return deployed(plugins=FILE_AUTH | {plugin: {"acl": rules, "publish_acl": rules}})


@pytest.mark.parametrize("plugin", [ACL_PLUGIN, f"{__name__}.Subclass"])
@pytest.mark.parametrize(
    ("rule", "granted"),
    [("#", b"lamp/status"), ("+/status", b"lamp/status"), ("$aws/#", b"$aws/status")],
)
async def test_a_dollar_topic_is_granted_only_by_name(plugin, rule, granted):
    async with granting(rule, plugin) as broker:
        alice = await broker.login(b"alice", version=5)
        for topic in b"lamp/status", b"$aws/status":
            assert await may_publish(alice, topic) is (topic == granted)
        for topic in b"lamp/status", b"$aws/status":
            code = b"\x01" if topic == granted else b"\x87"
            assert await alice.subscribe(topic, b"$share/g/" + topic) == code * 2


async def test_a_wildcard_grants_the_brokers_own_topics_as_in_amqtt():
    async with granting("#") as broker:
        alice = await broker.login(b"alice")
        assert await alice.subscribe(b"$SYS/#", b"$events/#") == b"\x01\x01"


async def test_an_acl_file_keeps_publishing_open_without_a_publish_acl():
    write("passwd", users("alice", "bob"))
    write("acl", "pattern #\npattern read $SYS/#\n")
    plugins = FILE_AUTH | {ACL_PLUGIN: {"acl": {"alice": ["news", "$SYS/#"]}}}
    access = {"acl_file": "acl", "allow_anonymous": True}
    async with deployed(access=access, plugins=plugins) as broker:
        alice = await broker.login(b"alice")
        assert await alice.subscribe(b"news", b"$SYS/#", b"secret") == b"\x01\x01\x80"
        for name in b"bob", None:
            await (await broker.login(name)).deliver(b"news", name or b"guest")
        assert await alice.payloads(2) == [b"bob", b"guest"]
