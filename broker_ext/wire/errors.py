"""What the codec raises and reports.

MalformedPacket     a peer broke a rule: its connection has to be closed
`- ProtocolError    the packet is well-formed, but not allowed here or now
UnencodablePacket   a field does not fit into its packet: a bug of the caller

The text of an error never contains what a peer sent. An error cites a clause of MQTT 3.1.1.
Requirements that only MQTT 5 has get the prefix "MQTT5-", because the two specifications are
numbered independently. An unnumbered requirement cites MQTT-4.8.0-1 (a protocol violation closes
the connection), or its MQTT 5 section, such as "MQTT5-2.2.2.2".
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
