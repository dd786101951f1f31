"""The pending messages and the sources that 3.1.0 has stored open in this release."""

from broker_ext.config.silence import silence_rules
from storage.api import Entry, PutState
from tests.support.mqtt import running

STATES = {
    b"\x00delayed\x00\x00\x00\x00\x00\x00\x00\x00\x07": bytes.fromhex(
        "95cf000000e8d4a5fa6007a576616c76659800c409636d642f76616c7665c405"
        "636c6f73650100c40000c400cb40ac200000000000"
    ),
    b"\x00source\x00\x00\x00\x00\x00\x00\x00\x00\x01": bytes.fromhex(
        "92c408732f616374697665cd1388"
    ),
    b"\x00silent\x00\x00\x00\x00\x00\x00\x00\x00\x02": bytes.fromhex(
        "94c408732f73696c656e74ce000927c0cf000000e8d4a5100002"
    ),
    b"\x00listened\x00": bytes.fromhex("cd2328"),
}


async def test_the_states_of_timers_are_read():
    async with running() as broker:
        for key, packed in STATES.items():
            await broker.core.committer.apply(PutState(key, packed))
        await broker.restart(silence=silence_rules({"s/+": "10m"}), will_recovery_delay_s=0)
        message = Entry(0, b"cmd/valve", b"close", 1)
        assert list(broker.core.delayed.pending()) == [(10**12 + 60_000, 7, "valve", message, 3600)]
        silence = broker.core.silence
        assert list(silence.silent()) == [(b"s/silent", 600_000, 10**12, 2)]
        assert (silence.active_count, silence.next_due_in_ms) == (1, 600_000)
