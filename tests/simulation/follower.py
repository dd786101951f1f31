"""A simulated follower: an MQTT 5 client with a clean session, which keeps its own position."""

from broker_ext.wire import Connack, Disconnect, Properties, Property, Publish, Suback
from tests.simulation.clients import Client
from tests.simulation.oracle.feeds import Position, identifiers_of, position_in, user_properties


class Follower(Client):
    """Follows the history on each connection, and handles a 409 or 410 as the manual says.

    The trait ``follows`` has the filters with their Subscription Options, and ``previous`` is the
    ``previous-count`` of a start without a position. Each such SUBSCRIBE has a new Subscription
    Identifier, which tells its messages from those of the client's other subscriptions.
    """

    def __init__(self, world, name, traits):
        super().__init__(world, name, {"expiry_s": 0, "previous": 0} | traits)
        self._position = None
        self._identifier = 0
        self._resumes = 0
        self._packet_id = 0
        """The packet id of the latest SUBSCRIBE that follows, until its SUBACK."""

    def follow(self, previous=None):
        """Subscribe again: from the position, or else with the last ``previous`` messages."""
        if self.is_online and not self.is_done:
            return  # the answer to the last request may change the position
        if previous is not None:
            self._position, self.traits["previous"] = None, previous
        if self.is_online:
            self._queue(self._follow)
        elif not self.is_connecting:
            self.connect()

    def resume_after_messages(self, count):
        """Subscribe again after each of the next messages."""
        self._resumes = count

    def _follow(self, link):
        start = {"previous-count": self.traits["previous"]}
        if self._position is not None:
            generation, offset = self._position
            start = {"resume-generation": generation, "resume-position": offset}
        self._identifier += 1
        properties = [(Property.SUBSCRIPTION_IDENTIFIER, self._identifier)]
        for name, value in start.items():
            properties.append((Property.USER_PROPERTY, (name.encode(), str(value).encode())))
        packet = self._subscribe(link, self.traits["follows"])
        self._packet_id = packet.packet_id
        return packet._replace(properties=Properties(tuple(properties)))

    def handle(self, link, packet):
        kind = type(packet)
        is_answer = kind is Suback and packet.packet_id == self._packet_id
        is_message = kind is Publish and self._identifier in identifiers_of(packet)
        if is_answer or is_message or kind is Disconnect:
            self._store_position(packet)
        if is_answer:
            self._packet_id = 0
        super().handle(link, packet)
        is_refused = is_answer and "resume" in user_properties(packet)
        if self.is_online and (kind is Connack or is_refused):
            self._queue(self._follow)
        elif is_answer and position_in(packet) is None:  # the store has failed
            self.hang_up()
        elif is_message and self._resumes:
            self._resumes -= 1
            self.world.loop.later(0, self.follow)  # after the other packets of this read

    def _store_position(self, packet):
        told = user_properties(packet)
        if "resume" not in told:
            self._position = position_in(packet) or self._position
        elif told["resume"].startswith("409"):
            self._position = None
        elif self._position is not None and "floor" in told:
            self._position = Position(self._position.generation, int(told["floor"]))
