"""The simulation's oracle accepts correct packet sequences, and reports each kind of violation.

No broker runs: the sequences are written by hand. A scenario is a string of steps, separated by
semicolons. Each step names a method of ``Scenario`` and its arguments. At the start, the clients
``pub`` and ``sub`` are online, and ``sub`` has subscribed to ``t/#`` with QoS 2.
"""

from collections import Counter

import pytest

from broker_ext.wire import (
    Connack,
    Connect,
    ConnectWill,
    Pingreq,
    Pingresp,
    Properties,
    Property,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
)
from tests.simulation.facts import Closed, Down, Ended, Got, Restored, Retained, Sent, Stored, Up
from tests.simulation.oracle import connacks
from tests.simulation.oracle.evidence import Evidence
from tests.simulation.oracle.outcomes import DeliveryOutcomes
from tests.simulation.recording import Recording

DUP, RETAIN, REFUSED = 8, 1, 0x80
GROUP = "$share/g/g/#"
MESSAGES = {
    # name: its topic, and the flags of its PUBLISH
    **dict.fromkeys(("a", "b", "brief"), ("t/1", 2)),
    "q2": ("t/1", 4),
    "q0": ("t/1", 0),
    "empty": ("t/empty/empty", 2),
    **dict.fromkeys(("u", "v"), ("u/1", 2)),
    "commit": ("nobody", 4),
    **dict.fromkeys(("old", "new", "clear", "brief-state"), ("state", 2 | RETAIN)),
    "new2": ("state", 4 | RETAIN),
    "job": ("g/1", 2),
    "job2": ("g/1", 4),
    "task2": ("g/1", 4),
    **dict.fromkeys(("will1", "will2"), ("t/will", 2)),
}


class Scenario:
    """Records the facts for a string of steps.

    The prefix ``name:`` makes that client the subscriber from that step on. Among a step's options,
    "absent" means Session Present 0, "repeated" a reset with Session Present 1, "brief" a session
    expiry of 2 s, and "unanswered" that the broker's reply is missing.
    """

    def __init__(self, options):
        self.now = 1.0
        self.facts = Recording(lambda: self.now)
        self.options = options
        self.facts.add(Up, options)
        self.links, self.sent, self.made = {}, set(), 0.0
        self.to = "sub"

    def play(self, steps):
        for words in map(str.split, steps.split(";")):
            if words[0].endswith(":"):
                self.to = words.pop(0)[:-1]
            getattr(self, words[0])(*words[1:])

    def _note(self, kind, packet, client=""):
        self.facts.packet(kind, self.links[client or self.to], packet)

    def connect(self, client, *options):
        self.links[client] = self.facts.new_link()
        expiry_s = 0 if "clean" in options else 2 if "brief" in options else 3600
        wills = [ConnectWill(b"t/will", one.encode(), 1, False) for one in options if "will" in one]
        properties = Properties(((Property.SESSION_EXPIRY_INTERVAL, expiry_s),))
        connect = Connect(5, client.encode(), "clean" in options, properties=properties)
        self._note(Sent, connect._replace(will=wills[0] if wills else None), client)
        if "unanswered" not in options:
            reasons = (one.replace("=", " ").encode() for one in options if "=" in one)
            pairs = [(b"resume", one) for one in reasons]
            if "repeated" in options:
                pairs.append((b"reset", b"repeated"))
            told = Properties(tuple((Property.USER_PROPERTY, pair) for pair in pairs))
            self._note(Got, Connack("absent" not in options, 0, told), client)

    def leave(self):
        self.facts.add(Closed, self.links[self.to], "closed")

    def subscribe(self, name, *options):
        self._note(Sent, Subscribe(1000, (SubscribeFilter(name.encode(), 2),)))
        self._note(Got, Suback(1000, bytes([REFUSED if "refused" in options else 2])))

    def unsubscribe(self, name, *options):
        self._note(Sent, Unsubscribe(1000, (name.encode(),)))
        if "unanswered" not in options:
            self._note(Got, Unsuback(1000, bytes([REFUSED if "refused" in options else 0])))

    def _publish(self, name, options):
        topic, flags = MESSAGES[name]
        given = dict(one.split("=") for one in options if "=" in one)
        flags = int(given.get("qos", flags >> 1)) << 1 | DUP * ("dup" in options)
        packet_id = int(given.get("id", [*MESSAGES].index(name) + 1)) if flags & 6 else 0
        payload = b"" if name in ("empty", "clear") else name.encode()
        expiry = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 1),)) if "brief" in name else None
        return Publish(flags, topic.encode(), packet_id, payload, expiry)

    def send(self, name, *options):
        packet = self._publish(name, ["dup"] if name in self.sent else [])
        self.sent.add(name)
        self._note(Sent, packet._replace(flags=packet.flags | MESSAGES[name][1]), "pub")
        if packet.qos and "unanswered" not in options:
            self._note(Got, (Puback if packet.qos == 1 else Pubrec)(packet.packet_id), "pub")
        if "completed" in options:
            self._note(Sent, Pubrel(packet.packet_id), "pub")
            self._note(Got, Pubcomp(packet.packet_id), "pub")

    def arrive(self, name, *options):
        packet = self._publish(name, options)
        self._note(Got, packet._replace(flags=packet.flags | ("retained" in options)))

    def answer(self, name, *options):
        packet = self._publish(name, options)
        self._note(Sent, (Puback if packet.qos == 1 else Pubrec)(packet.packet_id))

    def release(self, name, *options):
        self._note(Got, Pubrel(self._publish(name, options).packet_id))

    def deliver(self, name, *options):
        """Record a delivery to the subscriber with its complete QoS handshake."""
        self.arrive(name, *options)
        self.answer(name, *options)
        if (packet := self._publish(name, options)).qos == 2:
            self.release(name, *options)
            self._note(Sent, Pubcomp(packet.packet_id))

    def ping(self):
        self._note(Sent, Pingreq())
        self._note(Got, Pingresp())

    def restart(self):
        self.facts.add(Down, "killed")
        self.facts.add(Up, self.options)
        self.connect("pub")

    def wait(self, seconds):
        self.now += float(seconds)

    def backup(self):
        self.made = self.facts.tick()

    def restore(self):
        self.facts.add(Restored, self.made)

    def stored(self, client, *contents):
        subscriptions = {one: 2 for one in contents if one not in MESSAGES}
        ids = frozenset(self._publish(one, ()).packet_id for one in contents if one in MESSAGES)
        self.facts.add(Stored, client, None if "nothing" in contents else subscriptions, ids)

    def retains(self, *names):
        self.facts.add(Retained, {MESSAGES[name][0]: name for name in names})


def rules_broken_by(steps, options):
    scenario = Scenario(options)
    scenario.play("connect pub absent; connect sub absent; subscribe t/#; " + steps)
    scenario.facts.add(Ended)
    return {finding.rule for finding in scenario.facts.findings()}


SETTLED = "ping; send commit"
MEMBERS = "; ".join(f"connect {one} absent; {one}: subscribe {GROUP}" for one in ("one", "two"))
RESENT = "send a unanswered; connect pub; send a"

ALLOWED = [
    "send a; deliver a; send q2 completed; deliver q2; stored sub t/#; stored pub",
    "send a unanswered",
    "send a; unsubscribe t/# unanswered",
    "subscribe u/# refused; send u; stored sub t/#",
    "unsubscribe t/# refused; send a; deliver a; stored sub t/#",
    "send a; deliver a; restart; connect sub; deliver a dup",
    "send a; deliver a; ping; restart; send commit; connect sub; deliver a dup",
    "send q0",
    f"{RESENT}; deliver a; deliver a id=99",
    f"{RESENT}; send b; deliver a; arrive b; {SETTLED}; connect sub; deliver b dup; deliver a dup",
    "send q2; arrive q2; answer q2; restart; connect sub; deliver q2 dup",
    "send u unanswered; subscribe u/#; send v; deliver v; connect pub; send u; deliver u",
    "connect device absent; restart; connect device absent",
    "send a; connect sub clean unanswered; restart; stored sub nothing; connect sub absent",
    "send a; connect sub brief; leave; wait 2.5; connect sub absent",
    "connect sub brief; leave; wait 9; restart; wait 1; connect sub",
    "send brief; wait 2",
    "send old; subscribe state; deliver old retained; subscribe state; deliver old retained",
    "send old unanswered; send new2 unanswered; connect pub; send old; send new2; retains old",
    "send brief-state; wait 5; retains",
    "backup; send a; restore; connect sub",
    "send q2; backup; deliver q2; restore; connect sub; deliver q2",
    f"{MEMBERS}; send job; one: arrive job; leave; two: deliver job",
    f"{MEMBERS}; send job; one: arrive job; connect one; deliver job",
    f"{MEMBERS}; send job2; one: arrive job2; restart; connect one; deliver job2 dup",
]

BROKEN = {
    "lost": [
        "send a",
        "send empty",
        "unsubscribe t/# refused; send a",
        "send a; backup; restore; connect sub",
        "backup; restore; connect sub; send a",
        f"{MEMBERS}; send job",
        f"{MEMBERS}; send job; backup; restore",
    ],
    "twice": [
        "send a; deliver a; deliver a id=99",
        f"send a; deliver a; {SETTLED}; restart; connect sub; deliver a dup",
        "send q0; arrive q0; restart; connect sub; arrive q0",
        "send q2; deliver q2; deliver q2 id=99",
        "send q2; arrive q2; answer q2; release q2; restart; connect sub; deliver q2 dup",
        "send q2 unanswered; restart; connect sub; send q2; deliver q2; deliver q2 id=99",
        "backup; restore; connect sub; send q2; deliver q2; deliver q2",
        "send old; subscribe state; deliver old retained; deliver old retained",
        f"{MEMBERS}; sub: subscribe g/#; send job; deliver job; deliver job; one: deliver job",
        f"{MEMBERS}; send job2; one: deliver job2; leave; two: deliver job2",
        f"{MEMBERS}; send job; one: deliver job; {SETTLED}; two: deliver job; ping",
    ],
    "unfinished": ["send q2; arrive q2; answer q2", f"{MEMBERS}; send job; one: arrive job"],
    "early-pubrel": ["send q2; arrive q2; release q2; connect sub absent clean"],
    "out-of-order": [
        "send a; send b; deliver b; deliver a",
        "send old; send a; subscribe state; deliver old retained; deliver a",
        "send old; subscribe state; send a; deliver a; deliver old retained",
        "backup; restore; connect sub; send a; send b; deliver b; deliver a",
        "send a unanswered; send b; deliver b; connect pub; send a; deliver a",
        "connect pub will1; connect pub will2; restart; connect sub; deliver will2; deliver will1",
    ],
    "retransmission": [
        "send a; arrive a; send b; connect sub; deliver b; deliver a dup",
        "send a; arrive a; connect sub; deliver a",
        "send a; arrive a; send b; arrive b; connect sub; deliver b dup; deliver a dup",
        f"subscribe {GROUP}; send job; arrive job; connect sub; deliver job",
        (
            f"subscribe {GROUP}; send job2; arrive job2; send task2; arrive task2; connect sub; "
            "deliver task2 dup; deliver job2 dup"
        ),
    ],
    "id-in-use": ["send q2; arrive q2 id=9; answer q2 id=9; send a; connect sub; deliver a id=9"],
    "beyond-window": ["send a; arrive a id=9; send b; deliver b id=9"],
    "not-subscribed": [
        "unsubscribe t/#; send a; deliver a",
        "subscribe u/# refused; send u; deliver u",
        f"send job; {MEMBERS}; deliver job",
    ],
    "wrong-qos": ["send a; deliver a qos=2", f"{MEMBERS}; send job2; deliver job2 qos=1"],
    "expired": [
        "send brief; wait 4; deliver brief",
        "send brief-state; wait 4; connect sub; subscribe state; deliver brief-state retained",
    ],
    "needless-reset": ["connect sub absent", "connect sub brief; wait 1; connect sub absent"],
    "false-session-present": [
        "connect device",
        "connect sub clean absent; connect sub",
        "connect sub brief; leave; restart; wait 2.1; connect sub",
    ],
    "wrong-record": [
        "stored sub nothing",
        "stored sub",
        "unsubscribe t/#; stored sub t/#",
        "send commit; stored pub",
        "send commit completed; stored pub commit",
    ],
    "false-retain": ["subscribe state; send old; deliver old retained; deliver old"],
    "lost-retained": ["send old; retains"],
    "wrong-retained": ["send old; send new; retains old", "send old; send clear; retains old"],
}


@pytest.mark.parametrize("steps", ALLOWED)
def test_the_oracle_accepts_behaviour_that_the_manual_allows(steps):
    assert rules_broken_by(steps, {}) == set()


@pytest.mark.parametrize(
    "steps",
    [
        "send brief; restart; wait 5; connect sub; deliver brief dup",
        (
            "send brief; send b; wait 5; arrive b; restart; connect sub; deliver brief dup; "
            "deliver b dup"
        ),
    ],
)
def test_an_expired_message_may_be_resent_only_without_expire_in_flight(steps):
    assert rules_broken_by(steps, {"expire_in_flight": False}) == set()
    assert rules_broken_by(steps, {}) == {"expired"}


@pytest.mark.parametrize(
    ("rule", "steps"), [(rule, steps) for rule, scenarios in BROKEN.items() for steps in scenarios]
)
def test_the_oracle_reports_a_broken_promise(rule, steps):
    assert rule in rules_broken_by(steps, {})


@pytest.mark.parametrize(
    ("theirs", "rules"),
    [("deliver a; deliver b", set()), ("deliver b; deliver a", {"out-of-order"})],
)
def test_the_oracle_requires_the_same_message_order_on_all_shards(theirs, rules):
    concurrent = "send a unanswered; connect pub; send b unanswered"
    steps = f"connect far absent; far: subscribe t/#; {concurrent}; {theirs}"
    assert rules_broken_by(f"{steps}; sub: deliver a; deliver b", {"shards": 2}) == rules


EXPIRES = "connect sub brief; leave; wait 3"
RESET = f"{EXPIRES}; connect sub absent 410=expired"


@pytest.mark.parametrize(
    ("steps", "rules"),
    [
        ("backup; restore; connect sub 409=generation-changed", []),
        ("backup; restore; connect sub absent", []),
        ("backup; restore; connect sub", ["untold"]),
        ("connect sub 409=generation-changed", ["false-reason"]),
        ("connect sub 410=history-pruned", ["false-reason"]),
        (f"{EXPIRES}; connect sub absent 410=expired", []),
        (f"{RESET}; subscribe t/#; leave; connect sub repeated 410=expired", []),
        (f"{RESET}; subscribe t/#; leave; connect sub absent 410=expired", ["needless-reset"]),
        (f"{RESET}; leave; connect sub absent 410=expired", []),
        (f"{RESET}; leave; connect sub repeated 410=expired", ["false-session-present"]),
        (f"{EXPIRES}; wait 20; connect sub absent", []),
        (f"{EXPIRES}; connect sub absent", ["untold"]),
        (f"{EXPIRES}; connect sub absent 410=deleted", ["false-reason"]),
        (f"{EXPIRES}; connect sub absent 409=expired", ["false-reason"]),
        (f"{EXPIRES}; connect sub clean absent 410=expired", ["false-reason"]),
    ],
)
def test_the_oracle_reports_a_false_or_missing_connack_reason(steps, rules):
    scenario = Scenario({})
    scenario.play("connect sub absent; subscribe t/#; " + steps)
    evidence = Evidence(scenario.facts, Counter())
    assert [one.rule for one in connacks.findings(evidence, DeliveryOutcomes(evidence))] == rules
