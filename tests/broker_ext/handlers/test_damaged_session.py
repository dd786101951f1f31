"""A session that lacks its subscription is refused until the repair, and then gets a 410."""

import pytest
from amqtt.errors import BrokerError

from broker_ext.testing import BackgroundBroker
from broker_ext.wire import Property, Reason
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from tests.storage.harness import OnDisk
from tests.storage.maintenance.stores import Files
from tests.support.mqtt import running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P21")]


def lose_subscriptions(txn):
    for key, _ in list(txn.scan(Space.SUBSCRIPTION)):
        txn.delete(Space.SUBSCRIPTION, key)


def test_a_refused_start_names_the_repair_after_which_on_loss_is_called(tmp_path):
    files, told, payloads = Files(tmp_path, "sqlite"), [], []
    broker = BackgroundBroker(data=str(files.data))

    @broker.handler("readings", "sensors/#", on_loss=lambda lost: told.append(lost.code))
    def store(message):
        payloads.append(message.payload)

    with broker:
        broker.stop()
        files.write(lose_subscriptions)
        with pytest.raises(BrokerError, match=r"readings.*check --repair"):
            broker.start()
        repair(files.data, keep_in=tmp_path / "damaged")
        broker.start()
        broker.publish("sensors/1", b"21", qos=1)
        wait_until(lambda: told and payloads)
    assert (told, payloads) == ([410], [b"21"])


@pytest.mark.main_path
async def test_a_device_learns_of_its_reset_although_it_misses_a_connack(tmp_path):
    files = Files(tmp_path, "sqlite")
    async with running(OnDisk("sqlite", tmp_path)) as broker:
        await broker.offline_session(b"valve", b"commands")
        await broker.stop()
        files.write(lose_subscriptions)
        await broker.start()
        refused = await (await broker.dial()).connect(b"valve", version=5)
        assert refused.reason == Reason.SERVER_UNAVAILABLE
        await broker.stop()
        repair(files.data, keep_in=tmp_path / "damaged")
        await broker.start()
        first = await broker.connect(b"valve", version=5)
        assert b"was reset" in first.connack.properties.get(Property.REASON_STRING)
        assert not (await broker.connect(b"valve", version=5)).connack.session_present
