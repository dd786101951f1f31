"""The reason code table in the manual's page ``mqtt`` matches the source."""

import ast
import re
from pathlib import Path
from typing import Final

import pytest

from broker_ext.wire import kinds as packet_kinds
from broker_ext.wire import valid_reason
from broker_ext.wire.reasons import Reason, return_code

ROOT: Final = Path(__file__).parent.parent
PAGE: Final = (ROOT / "broker_ext" / "docs" / "mqtt.md").read_text()
ROWS: Final = [
    (int(code, 16), packets)
    for code, packets in re.findall(r"^\| (0x[0-9A-F]{2}) \| ([^|]*) \|", PAGE, re.MULTILINE)
]


NOT_SENT: Final = {
    Reason.RE_AUTHENTICATE,  # clients send it
    Reason.UNSUPPORTED_PROTOCOL_VERSION,  # an unknown version is answered as 3.1.1 must be
    # bridges read these in the packets of a remote broker
    Reason.PACKET_IDENTIFIER_IN_USE,
    Reason.PACKET_IDENTIFIER_NOT_FOUND,
    Reason.MESSAGE_RATE_TOO_HIGH,
    Reason.SERVER_MOVED,
}


def test_the_table_has_every_code_that_is_sent_and_no_other() -> None:
    """The table must not document a code that the broker never sends."""
    used = {
        Reason[node.attr]
        for source in (ROOT / "broker_ext").rglob("*.py")
        if re.search(r"\bReason\.", text := source.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "Reason"
    }
    assert {code for code, _ in ROWS} == used - NOT_SENT


@pytest.mark.parametrize(("code", "packets"), ROWS)
def test_a_packet_of_the_table_may_carry_the_code(code: int, packets: str) -> None:
    for name in packets.split(", ") if packets != "all" else ():
        assert valid_reason(getattr(packet_kinds, name), code), name


def test_failure_reasons_map_to_valid_mqtt_3_1_1_return_codes() -> None:
    codes = {return_code(reason) for reason in Reason if reason >= Reason.UNSPECIFIED_ERROR}
    assert codes == {1, 2, 3, 5}
