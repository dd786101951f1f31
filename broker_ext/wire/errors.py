"""What the codec raises and reports.

MalformedPacket     a peer broke a rule: its connection has to be closed
`- ProtocolError    the packet is well-formed, but not allowed here or now
UnencodablePacket   a field does not fit into its packet: a bug of the caller

The text of an error never contains what a peer sent.
Clauses are those of MQTT 3.1.1; rules that only MQTT 5 has carry its clauses, with "MQTT5-" in
front, because the two specifications number their rules apart. A rule that has no number of its
own carries MQTT-4.8.0-1 (a protocol violation closes the connection), or in MQTT 5 the section
that states it, as "MQTT5-2.2.2.2".
"""

from broker_ext.wire.reasons import Reason


class MalformedPacket(Exception):
    """A peer broke the protocol. The decoder keeps the error in `Decoder.error`.

    what: a description of the fault, without any bytes of the packet.
    clause: the statement of the specification that was broken, such as "MQTT-3.3.2-2".
    reason_code: the code for DISCONNECT or CONNACK, 0x80 or higher.
    """

    def __init__(
        self, what: str, clause: str, reason_code: Reason = Reason.MALFORMED_PACKET
    ) -> None:
        super().__init__(what, clause, reason_code)
        self.what = what
        self.clause = clause
        self.reason_code = reason_code

    def __str__(self) -> str:
        return f"{self.what} [{self.clause}] (0x{self.reason_code:02X})"


class ProtocolError(MalformedPacket):
    """The packet can be read, but its sender must not send it, or not now."""

    def __init__(self, what: str, clause: str) -> None:
        super().__init__(what, clause, Reason.PROTOCOL_ERROR)


class UnencodablePacket(ValueError):
    """A field is out of its range."""
