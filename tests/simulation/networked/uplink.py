"""A proxy between a bridge ("edge") and its remote broker ("hub"), which can be slow or break.

The proxy also records the traffic that ``bridge_rules.py`` needs. A *fetch* is the download of
retained messages that follows a SUBSCRIBE of the bridge.
"""

import asyncio
from collections import deque
from math import inf

from tests.simulation.facts import Noted

ADDRESS = "uplink", 1883
PIECE_BYTES = 100
FETCH_S = 3.0
LONG_BYTES = 2500
"""An unsteady uplink breaks in the middle of any longer packet to the gateway."""
KINDS = (
    *("", "CONNECT", "CONNACK", "PUBLISH", "PUBACK", "PUBREC", "PUBREL", "PUBCOMP", "SUBSCRIBE"),
    *("SUBACK", "UNSUBSCRIBE", "UNSUBACK", "PINGREQ", "PINGRESP", "DISCONNECT", "AUTH"),
)


def _split(data):
    """Return the first packet and the remaining bytes, or None if the packet is incomplete."""
    length = 0
    for index, byte in enumerate(data[1:5]):
        length |= (byte & 127) << 7 * index
        if byte < 128:
            end = index + 2 + length
            return (data[:end], data[end:]) if len(data) >= end else None
    return None


def _key_of(publish):
    number = publish.partition(b" confidential")[0].rpartition(b"m")[2]
    return f"m{number.decode()}" if b"conf" in publish else "m?"


def _body(packet):
    return packet[2 + (len(packet) > 129) :]


def _topic_and_id(publish):
    body = _body(publish)
    end = 2 + int.from_bytes(body[:2])
    return body[2:end].decode(), int.from_bytes(body[end : end + 2])


def _described(packet):
    kind = KINDS[packet[0] >> 4]
    if kind == "PUBLISH":
        (topic, packet_id), qos = _topic_and_id(packet), packet[0] >> 1 & 3
        flags = [f"QoS {qos}", *["DUP"] * (packet[0] >> 3 & 1), *["RETAIN"] * (packet[0] & 1)]
        flags += [f"id {packet_id}"] * bool(qos)
        return f"PUBLISH {_key_of(packet)} {topic!r} ({', '.join(flags)})"
    return kind if kind == "CONNECT" else f"{kind} {_body(packet)[:4].hex(' ')}"


class _Side(asyncio.Protocol):
    """Reads the packets of one broker, and writes them to the other."""

    def __init__(self, uplink, name, endpoint):
        self.endpoint = endpoint
        self.other = None
        self._uplink = uplink
        self._name = name
        self._unread = b""
        self._pieces = deque()
        """Queued pairs of data and the first byte of the packet that it completes, or else 0."""

    def data_received(self, data):
        self._unread += data
        while not self.endpoint.is_closing() and (found := _split(self._unread)):
            packet, self._unread = found
            if self._name == "hub" and len(packet) > LONG_BYTES and not self._uplink.is_steady:
                self._break_off(packet)
            elif self._uplink.passes(self._name, packet):
                self._forward(packet, packet[0] if self._name == "hub" else 0)

    def _break_off(self, packet):
        """Forward half of a packet, and close the connection so that the hub receives no more."""
        world = self._uplink.world
        world.facts.add(Noted, f"the uplink breaks in the middle of {_described(packet)}")
        world.reached["a download breaks off"] += 1
        self._uplink.busy_s = world.loop.time()
        self._forward(packet[: len(packet) // 2], 0)
        self.endpoint.close()
        self.connection_lost(None)

    def _forward(self, packet, first):
        if not (self._pieces or (self._name == "hub" and self._uplink.bytes_per_s)):
            self._write(packet, first)
            return
        is_idle = not self._pieces
        *pieces, last = (packet[at : at + PIECE_BYTES] for at in range(0, len(packet), PIECE_BYTES))
        self._pieces += [*((piece, 0) for piece in pieces), (last, first)]
        if len(packet) > 2 * self._uplink.bytes_per_s:
            self._uplink.world.reached["a download outlasts ack_timeout"] += 1
        if is_idle:
            self._trickle()

    def _write(self, data, first):
        if first and not self.other.endpoint.is_closing():
            self._uplink.arrives(first)
        self.other.endpoint.write(data)

    def _trickle(self):
        uplink, (piece, _) = self._uplink, self._pieces[0]
        uplink.world.loop.later(len(piece) / uplink.bytes_per_s, self._write_piece)

    def _write_piece(self):
        if not self.other.endpoint.is_closing():
            self._uplink.busy_s = self._uplink.world.loop.time()
            self._write(*self._pieces.popleft())
            if self._pieces:
                self._trickle()
            elif self.endpoint.is_closing():
                self.other.endpoint.close()

    def connection_lost(self, _error):
        if not self._pieces:
            self.other.endpoint.close()


class Uplink:
    """Forwards the bridge's connections, and injects faults.

    bytes_per_s: of the way to the gateway, 0 = any.

    is_steady: see ``LONG_BYTES``.
    busy_s: when it last carried anything but a ping.
    subscribes, pings: how many such packets it has seen.
    unmarked: when a retained message without DUP followed a fetch whose end the gateway missed.
    left_over: the keys of the retained messages that a cut fetch has left with their copy.
    after_cut_fetch: the keys of the retained messages that may be copies from a cut fetch.
    sent_up: the key of each message that the gateway has sent, and when it first did.
    refusals: when the hub has refused a message.
    last_lost: the sender and the kind of the last packet that it has lost.
    """

    def __init__(self, world, hub_address, bytes_per_s=0, *, is_steady=True):
        self.world = world
        self.bytes_per_s = bytes_per_s
        self.is_steady = is_steady
        self.busy_s = 0.0
        self.subscribes = self.pings = 0
        self.unmarked = []
        self.left_over = set()
        self.after_cut_fetch = set()
        self.sent_up = {}
        self.refusals = []
        self.last_lost = None
        self._subscribed_s = -inf
        self._cut_s = inf
        """The first cut since the last SUBSCRIBE."""
        self._behind_cut = {}
        """The key of each retained message that has begun behind a cut fetch -> its packet id."""
        self._awaits_suback = self._is_fetch_unknown = self._has_gateway_ended = False
        self._connects = {}
        """The time of each CONNECT -> whether the gateway went on after its CONNACK."""
        self._has_connack = False
        self._hub_address = hub_address
        self._sides = []
        self._trap = None
        self._up_from_s = 0.0
        world.network.listen(ADDRESS, self._accept)

    @property
    def is_connected(self):
        return any(not side.endpoint.is_closing() for side in self._sides)

    def _accept(self, near):
        is_up = self.world.loop.time() >= self._up_from_s
        far = self.world.network.dial("uplink", self._hub_address) if is_up else None
        if far is None:
            near.close()
            return
        edge, hub = self._sides = _Side(self, "edge", near), _Side(self, "hub", far)
        edge.other, hub.other = hub, edge
        near.open(edge)
        far.open(hub)

    def passes(self, sender, packet):
        """Note a packet, and return whether it gets through."""
        kind, facts = KINDS[packet[0] >> 4], self.world.facts
        if kind.startswith("PING"):
            self.pings += 1
            return True
        self.busy_s = self.world.loop.time()
        is_lost = self._trap is not None and self._trap[0] == kind
        self._follow_requests(kind)
        if (sender, kind) == ("edge", "PUBLISH"):
            self.sent_up.setdefault(_key_of(packet), self.world.facts.tick())
        if (sender, kind) == ("hub", "PUBLISH") and packet[0] & 1:
            self._follow_value(packet)
        if sender == "hub" and kind in ("PUBACK", "PUBREC") and _body(packet)[2:3] >= b"\x80":
            self.refusals.append(self.world.loop.time())
        self._follow_handshake(sender, kind)
        said = f"{sender} sends {_described(packet)}{', which is lost' * is_lost}"
        is_sweep = kind in ("PUBREL", "PUBCOMP") and getattr(facts[-1], "text", "").startswith(
            said[: len(sender) + 13]
        )
        if is_lost or not is_sweep:
            facts.add(Noted, said)
        if is_lost:
            self.last_lost = sender, kind
            self.world.reached[f"lost {kind}"] += 1
            self.cut(*self._trap[1:])
        return not is_lost

    def _follow_handshake(self, sender, kind):
        if kind == "CONNECT":
            self._connects[self.world.facts.tick()] = self._has_connack = False
        elif kind == "CONNACK":
            self._has_connack = True
        elif sender == "edge" and self._has_connack:
            self._connects[max(self._connects)] = True

    def misses_connack(self, at):
        """Return whether the connection of that time ended before the gateway had its CONNACK."""
        return not self._connects[max(one for one in self._connects if one < at)]

    def _follow_requests(self, kind):
        if kind == "SUBSCRIBE":
            self.subscribes += 1
            self._subscribed_s, self._awaits_suback = self.world.loop.time(), True
            self._cut_s, self._behind_cut = inf, {}
        elif kind == "CONNECT":
            self._is_fetch_unknown |= self._awaits_suback

    def _follow_value(self, publish):
        """Record a retained message that arrives under two packet ids after a cut fetch."""
        key, (_, packet_id) = _key_of(publish), _topic_and_id(publish)
        if self._cut_s < self._subscribed_s + FETCH_S:
            self.after_cut_fetch.add(key)
            if not publish[0] & 8:
                self._behind_cut.setdefault(key, packet_id)
        if self._behind_cut.get(key, packet_id) != packet_id:
            self.left_over.add(key)

    def arrives(self, first):
        """Note the first byte of a packet that the gateway has got whole."""
        kind = KINDS[first >> 4]
        if kind == "SUBACK":
            self._is_fetch_unknown = self._has_gateway_ended
            self._has_gateway_ended = self._awaits_suback = False
        elif kind == "PUBLISH" and first & 1 and self._is_fetch_unknown:
            self._is_fetch_unknown = False
            if not first & 8:
                self.unmarked.append(self.world.facts.tick())

    def gateway_ends(self):
        if min(self.world.loop.time(), self._cut_s) < self._subscribed_s + FETCH_S:
            self._is_fetch_unknown = self._has_gateway_ended = True

    def cut_at(self, kind, down_s):
        """Drop the next packet of this type, and then cut the connection."""
        self._trap = kind, down_s

    def cut(self, down_s):
        """Cut the connection, and refuse new connections for ``down_s`` seconds."""
        self._trap, self._up_from_s = None, self.world.loop.time() + down_s
        self._cut_s = min(self._cut_s, self.world.loop.time())
        self.world.facts.add(Noted, f"the uplink is cut for {down_s} s")
        for side in self._sides:
            side.endpoint.close()

    def repair(self):
        self._trap, self._up_from_s = None, 0.0
