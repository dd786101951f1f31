"""Common steps of the tests with shards in this process."""

from broker_ext.wire import Property, Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.support.waiting import until


async def trimmed(shards, index, number):
    """Wait until the record ``number`` has been trimmed from the shared log."""

    async def is_gone():
        return await shards[index].member.stream.record(number) is None

    await until(is_gone)


async def retain(client, topic, payload):
    client.publish(topic, payload, retain=True)
    await client.next(Puback)


def retained(shard):
    return {topic: message.payload for topic, message in shard.core.retained.messages.items()}


def resume_of(client):
    return dict(client.connack.properties.all(Property.USER_PROPERTY)).get(b"resume")


async def received(client):
    """Acknowledge what has come so far, and return it."""
    messages = []
    while packets := await client.until_ping():
        for packet in packets:
            if type(packet) is Publish:
                messages.append(packet)
                if packet.qos:
                    client.send((Puback if packet.qos == 1 else Pubrec)(packet.packet_id))
            elif type(packet) is Pubrel:
                client.send(Pubcomp(packet.packet_id))
    return messages
