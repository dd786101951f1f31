"""Wills whose permission depends on ``session.attributes``, which the broker does not store."""

from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin

from tests.broker_ext.access.deployment import deployed
from tests.support.mqtt import will


class Roles(BaseAuthPlugin, BaseTopicPlugin):
    revoked = ""

    async def authenticate(self, *, session):
        session.attributes["name"] = session.client_id
        return True

    async def topic_filtering(self, *, session, topic, **_):
        name = session.attributes.get("name")
        return name == "backend" or (topic == f"status/{name}" and name != self.revoked)


def with_roles():
    return deployed(plugins={f"{__name__}.Roles": {}}, will_recovery_delay=0)


async def test_only_a_permitted_will_is_published_after_a_restart():
    async with with_roles() as broker:
        await (await broker.login(b"backend")).subscribe(b"status/#")
        for name in (b"fan", b"pump"):
            await broker.login(name, password=None, will=will(b"status/pump", name))
        await broker.broker.shutdown()
        await broker.broker.start()
        broker.core.wills.publish_due()
        await broker.core.wills.settle()
        backend = await broker.login(b"backend")
        assert await backend.payloads(1) == [b"pump"]
        await backend.quiet()


async def test_the_will_of_a_revoked_client_is_still_denied():
    async with with_roles() as broker:
        backend = await broker.login(b"backend")
        await backend.subscribe(b"status/#")
        pump = await broker.login(b"pump", password=None, will=will(b"status/pump"))
        broker.broker.plugins_manager.get_plugin("Roles").revoked = "pump"
        pump.abort()
        await broker.event("disconnected")
        await broker.core.wills.settle()
        await (await broker.login(b"fan")).deliver(b"status/fan", b"online")
        assert await backend.payloads(1) == [b"online"]
