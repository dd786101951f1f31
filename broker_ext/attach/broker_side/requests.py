"""Answers the requests for which a program needs no start."""

from typing import cast

from broker_ext.admin.queries import connected_clients, kick_client, retained_payloads
from broker_ext.attach import frames
from broker_ext.attach.machine_clock import OFFSET_S
from broker_ext.broker import Broker
from broker_ext.handlers.mistakes import CHAIN, Chain
from broker_ext.inline.outputs import Answer, Output
from broker_ext.inline.publish_checks import EXPIRY_S_MAX
from broker_ext.wire import MalformedPacket, check_topic, read_forwarded
from storage.api.errors import StoreUnavailable


async def answer_request(broker: Broker, request: frames.LinkRequest) -> frames.LinkReply:  # noqa: PLR0911 - one for each request
    """Return the reply. Raises as the method of ``DurableBroker`` does, and BadFrame."""
    match request:
        case frames.PublishRequest(output, wait, steps, called_s, until_s):
            CHAIN.set(Chain(steps))
            check_output(output)
            _check_in_time(broker, until_s)
            called_s = None if called_s is None else called_s + OFFSET_S
            await broker.publisher.publish(output, wait=wait, called_s=called_s)
            return frames.LinkReply()
        case frames.CancelRequest(what, until_s):
            _check_in_time(broker, until_s)
            result = await broker.publisher.cancel(what.key, is_command=what.is_command)
            return frames.CancelReply(result)
        case frames.CommandRequest():
            return await _command(broker, request)
        case frames.ClientsRequest():
            return frames.ClientsReply(connected_clients(broker))
        case frames.KickRequest(client_id):
            return frames.KickReply(kick_client(broker, client_id))
        case frames.RetainedRequest(topic_filter):
            return frames.RetainedReply(retained_payloads(broker, topic_filter))
        case frames.OptionsRequest():
            names = frames.SharedOptions.__annotations__
            options = {name: getattr(broker.settings, name) for name in names}
            return frames.OptionsReply(cast("frames.SharedOptions", options))
    raise frames.BadFrame(f"{request!r} is out of place")


async def _command(broker: Broker, request: frames.CommandRequest) -> frames.CommandReply:
    asking = broker.publisher.command_status(
        request.id, request.wait_s, for_reply=request.for_reply
    )
    try:
        return frames.CommandReply(await asking)
    except TimeoutError as error:  # in the program, that class means a broker that does not answer
        return frames.CommandReply(str(error))


def _check_in_time(broker: Broker, until_s: float) -> None:
    """Keep a broker that was frozen from carrying out a call that has already raised."""
    if broker.clock.monotonic() - OFFSET_S >= until_s:
        raise StoreUnavailable("the request has reached the broker too late; nothing was changed")


def check_output(output: Answer) -> None:
    """Raise BadFrame for a message that ``encode_output`` cannot have made."""
    if not isinstance(output, Output):
        return
    message, expiry_s = output.message, output.expiry_s
    try:
        check_topic(message.topic)
        read_forwarded(message.properties)
    except MalformedPacket:
        raise frames.BadFrame("a message has an invalid topic or property") from None
    if not (0 <= message.qos <= 2 and 0 <= expiry_s <= EXPIRY_S_MAX):
        raise frames.BadFrame("a message has an invalid QoS or expiry")
    has_times = (expiry_s or output.deadline_ms) and output.delay_ms is not None
    if output.device and not (output.key and has_times):
        raise frames.BadFrame("a command lacks its id or its times")
