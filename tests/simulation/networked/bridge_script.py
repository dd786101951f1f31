"""Generates random plans for a gateway that has a bridge to a remote broker, the *hub*.

A script is a few *rounds* of traffic and faults. After each the bridge has time to settle.
Options that begin with "bridge." are those of the bridge, and "hub." has the hub's.
"""

from tests.simulation import swarm
from tests.simulation.networked.remote import HABITS
from tests.simulation.plan import Step

AT_EDGE = ("sensor", "valve", "panel", "spare")
AT_TWIN = ("switch", "display")
"""The clients of the gateway, and of the second gateway. The other clients are at the hub."""
OUT, IN = ("up/a", "up/b"), ("down/a", "down/valve/set")
STATE = {"sensor": ("state/a", "state/b", "seen/a"), "office": ("state/a", "state/b", "set/a")}
"""Publisher -> its retained topics."""
SHARED = ("state/shared/a", "state/shared/b")
"""The retained topics that the second gateway has, too."""
KEPT = {"sensor": "up/kept", "office": "down/kept"}
"""Publisher -> a topic whose retained messages have a subscriber."""
SPELLINGS = (["up/#"], ["up/+"], ["up/+/#"], ["up/a", "up/+"])
"""Lists of outbound patterns that all match every published topic under ``up/``."""
SLIPS = {
    "up/": (["pu/#"], ["up/a"], ["+/b", "pu/#"]),
    "down/": (["dwon/#"], ["down/a"]),
}
"""The beginning of some patterns -> mistyped and too narrow patterns that may replace them."""
LARGE_BYTES = 3000
LATEST = {name: {"keep": "latest"} for name in ("state/#", "seen/#", "set/#")}
OF_GATEWAY = {"encryption", "windows", "pacing", "retain_for"}
"""The features of one broker that a gateway may have."""

OPTIONS = {
    "bridge.version": [None, None, None, 4, 4, 3],
    "bridge.clean_start": [None] * 7 + [True],
    "bridge.retained_sync": [None] * 5 + ["new_session"],
    "bridge.inflight": [None, None, 1, 3],
    "bridge.ack_timeout": [2, 2, 5],
    "bridge.max_messages_per_second": [None] * 5 + [20],
    "bridge.max_packet_bytes": [None] * 7 + [2000],
    "bridge.max_delivery_attempts": [None] * 7 + [20],
    "bridge.state_topic": [None, None, "online/site"],
    "bridge.local_state_topic": [None, None, None, "online/hub"],
    "max_packet_bytes": [None] * 4 + [2000],
    "filters": [None, None, LATEST],
    "uplink.bytes_per_s": [None] * 5 + [600],
    "uplink.is_steady": [None] * 5 + [False],
    "patterns.qos": [None, None, None, 1],
    "patterns.state_qos": [None, None, 0, 2],
    "patterns.overlap": [None, None, True],
}
OF_REMOTE = {
    "version_max": [None] * 7 + [4],
    "has_retain": [None] * 7 + [False],
    "dislikes": [None, None, "topic", "control", "size"],
    "answer": [None, "disconnect", 0x97, 0x97, 0x87],
    "ack_delay_s": [None, None, 0.1],
    "releases_late": [None, True],
    "lags_with_qos1": [None, None, True],
    "says_in_use": [None, None, True],
    "sets_dup": [None, None, False],
    "sends_copies": [None, True],
    "refused_subscribes": [None] * 6 + [1, 2],
    "refuses_wide": [None, None, True],
    "passes_invalid": [None, True, True],
    "downloads": [None] * 7 + ["exact"],
    "knows_bridges": [None] * 7 + [False],
    "names_refusal": [None, False],
}
assert OF_REMOTE.keys() == HABITS.keys()
FEATURES = {
    "outbound": 0.7,
    "inbound": 0.6,
    "mirror": 0.4,
    "odd": 0.5,
    "fetches": 0.35,
    "restores": 0.35,
    "upgrades": 0.15,
    "rollbacks": 0.15,
    "cuts": 0.7,
    "kills": 0.35,
    "lost_sessions": 0.25,
    "renames": 0.2,
    "disk_faults": 0.12,
    "two_gateways": 0.3,
    "edits": 0.2,
    "slips": 0.25,
}


class BridgeScript:
    def __init__(self, plan):
        self.plan = plan
        self.chance = plan.chance("script")
        moves = {
            "outbound": self.send_up,
            "inbound": self.send_down,
            "mirror": self.retain,
            "odd": self.send_odd,
            "fetches": self.cross_a_fetch,
            "upgrades": self.upgrade,
            "rollbacks": self.roll_back,
            "cuts": self.cut,
            "kills": self.kill,
            "lost_sessions": self.lose_session,
            "renames": self.rename,
            "disk_faults": self.disk,
            "two_gateways": self.write_at_once,
            "edits": self.edit,
            "slips": self.slip,
        }
        self.moves = [moves[name] for name in plan.features if name in moves]
        self.traffic = [move for move in self.moves if move in list(moves.values())[:3]]
        self.traffic = self.traffic or [self.send_up]

    def write(self):
        chance = self.chance
        for name in ("sensor", "valve", "office", "archive"):
            self.plan.clients[name] = {"version": chance.choice([4, 5])}
        self.add("valve", "subscribe", filters=[["down/#", 2]])
        self.add("archive", "subscribe", filters=[["up/#", 2]])
        has_twin = "two_gateways" in self.plan.features
        if has_twin:
            self.plan.clients["switch"] = {"version": 5}
        for _ in range(chance.choice([1, 2, 3])):
            self.add("operator", "settle")
            if has_twin:
                self.write_at_once()
            for _ in range(chance.choice([2, 4, 7])):
                chance.choice(self.moves + self.traffic)()
        if "restores" in self.plan.features:
            self.restore()

    def add(self, who, verb, after_s=None, /, **arguments):
        if after_s is None:
            after_s = self.chance.choice([0, 0.002, 0.01, 0.1, 0.1, 0.1, 0.5, 2])
        self.plan.steps.append(Step(after_s, who, verb, arguments))

    def _send(self, who, topic, **message):
        chance = self.chance
        message = {"qos": chance.choice([1, 2, 2]), "count": chance.choice([1, 1, 3, 6])} | message
        if topic.startswith("up/") and self.plan.options.get("hub.releases_late"):
            message["qos"] = 2  # such a hub lets QoS 1 overtake, as MQTT allows
        self.add(who, "publish", topic=topic, **message)

    def send_up(self):
        self._send("sensor", self.chance.choice(OUT))

    def send_down(self):
        self._send("office", self.chance.choice(IN))

    def send_odd(self):
        """Publish a message that one of the brokers may refuse, among ordinary messages."""
        chance = self.chance
        who, others = chance.choice([("sensor", self.send_up), ("office", self.send_down)])
        odd = [("up/odd", 0), ("up/a\r", 0), ("up/a", LARGE_BYTES // 2)]
        if dislikes := self.plan.options.get("hub.dislikes"):
            odd += [odd[("topic", "control", "size").index(dislikes)]] * 6
        if who == "office":
            odd = [("down/invalid", 0), ("down/a", LARGE_BYTES)]
        topic, size = chance.choice(odd)
        if chance.random() < 0.5:
            others()
        self._send(who, topic, size=size, count=chance.choice([1, 1, 2]))
        chance.choice([others, others, self.send_up])()

    def retain(self):
        chance = self.chance
        for who in chance.choices(sorted(STATE), k=chance.choice([1, 2, 3])):
            message = {"count": 1, "qos": chance.choice([0, 1, 1, 2]), "retain": True}
            self._send(who, chance.choice(STATE[who]), empty=chance.random() < 0.2, **message)

    def write_at_once(self):
        """Both gateways, and perhaps the hub, set one value at nearly the same time."""
        chance = self.chance
        topic = chance.choice(SHARED)
        writers = ["sensor", "switch", *chance.choice([[], [], ["office"], ["sensor", "switch"]])]
        chance.shuffle(writers)
        for who in writers:
            after_s, qos = chance.choice([0, 0, 0.002, 0.1, 1.5]), chance.choice([0, 1, 1, 2])
            self.add(who, "publish", after_s, topic=topic, qos=qos, retain=True)

    def cross_a_fetch(self):
        """Publish retained messages while the bridge downloads them, and perhaps cut the uplink."""
        chance = self.chance
        self.add("operator", "cut")
        self.add("operator", "await_fetch", is_early=chance.random() < 0.5)
        for _ in range(chance.choice([1, 2, 4])):
            who = chance.choice(["office", "office", "sensor"])
            topic = chance.choice([KEPT[who], KEPT[who], STATE[who][0]])
            self.add(who, "publish", chance.choice([0, 0, 0.002]), topic=topic, qos=2, retain=True)
        if chance.random() < 0.3:
            self.add("operator", "cut", 0, at=chance.choice(["PUBLISH", "PUBREC", "SUBACK"]))

    def roll_back(self):
        """The hub crashes when the gateway has its message, and gives the packet id to another."""
        self.add("operator", "settle")
        self.add("operator", "cut", at="PUBREC", down_s=5)
        self.add("office", "publish", topic=IN[0], qos=2)
        self.add("operator", "crash_remote", 2)
        if self.chance.random() < 0.5:
            self.add("operator", "kill", node=0)
        self.add("office", "publish", topic=IN[0], qos=2)
        self.add("operator", "settle")

    def upgrade(self):
        """The hub changes a value while the gateway restarts without its stored bridge state."""
        topic, qos = self.chance.choice(STATE["office"]), self.chance.choice([0, 1])
        self.add("sensor", "publish", topic=STATE["sensor"][0], retain=True)
        self.add("operator", "settle")
        self.add("operator", "upgrade")
        self.add("office", "publish", 0.5, topic=topic, qos=qos, retain=True)

    def restore(self):
        """Add a last round, in which values change and then one broker is restored or wiped."""
        chance = self.chance
        node = 0 if "foreign" in self.plan.features else chance.choice([0, 1, 1])
        self.retain()
        self.add("operator", "settle")
        if has_backup := chance.random() < 0.5:
            self.add("operator", "back_up", node=node)
            self.retain()
            self.add("operator", "settle")
        if chance.random() < 0.4:
            self.add("operator", "cut", at="CONNACK")
        self.add("operator", "replace_store", node=node, has_backup=has_backup)
        self.add("operator", "wait", 3)

    def cut(self):
        kinds = ["", "", "", "PUBLISH", "PUBACK", "PUBREC", "PUBREC", "PUBREL", "PUBREL", "PUBCOMP"]
        at = self.chance.choice([*kinds, "CONNACK", "SUBACK"])
        self.add("operator", "cut", at=at, down_s=self.chance.choice([0, 0, 1, 5]))
        self.chance.choice(self.traffic)()

    def kill(self):
        chance = self.chance
        node, down_s = chance.choice([0, 0, 1]), chance.choice([0.05, 0.05, 2])
        if chance.random() < 0.3:
            self.add("operator", "stop", node=node, down_s=down_s)
        else:
            self.add("operator", "kill", node=node, down_s=down_s, commits=chance.choice([0, 1, 3]))
        chance.choice(self.traffic)()

    def lose_session(self):
        self.add("operator", "cut", down_s=self.chance.choice([0, 3]))
        self.add("operator", "lose_session", 0.1)
        self.chance.choice(self.traffic)()

    def rename(self):
        self.add("operator", "cut", at=self.chance.choice(["PUBREL", "PUBREC"]), down_s=1)
        self.send_up()
        self.add("operator", "rename", 0.3)
        if self.chance.random() < 0.3:
            self.add("operator", "rename", 0.3, undoes=True)
        self.add("operator", "settle", 1)
        self.send_up()

    def edit(self):
        self.add("operator", "cut", at=self.chance.choice(["", "PUBREC", "PUBLISH"]), down_s=2)
        for _ in range(self.chance.choice([1, 1, 2])):
            self.send_up()
            self.add("operator", "edit", 0.3, patterns=self.chance.choice(SPELLINGS))
        self.send_up()

    def slip(self):
        """Mistype a pattern while messages are queued, perhaps with a new name, and correct it."""
        chance = self.chance
        stem = chance.choice(sorted(SLIPS))
        at = chance.choice(["", "", "PUBREC", "PUBLISH"])
        self.add("operator", "cut", at=at, down_s=chance.choice([2, 5]))
        for _ in range(chance.choice([1, 2, 3])):
            (self.send_up if stem == "up/" else self.send_down)()
        slips = chance.choices(SLIPS[stem], k=chance.choice([1, 1, 2]))
        more = {"seconds": chance.choice([0.3, 3, 12]), "renames": chance.random() < 0.3}
        self.add("operator", "slip", 0.3, stem=stem, slips=slips, **more)
        if stem == "down/":  # the corrected pattern takes effect at the next connection
            self.add("operator", "settle")
        self.send_up()

    def disk(self):
        state = self.chance.choice(["STALLED", "NEARLY_FULL", "FULL", "FAILING"])
        self.add("operator", "disk", state=state, seconds=self.chance.choice([0.5, 3, 12]))


def draw(plan):
    swarm.draw(plan, without=swarm.FEATURES.keys() - OF_GATEWAY)
    chance = plan.chance("bridge")
    plan.features += [name for name, share in FEATURES.items() if chance.random() < share]
    if "two_gateways" in plan.features and "restores" in plan.features:
        plan.features.remove("restores")
    options = dict(OPTIONS)
    if chance.random() < 0.65:
        plan.features.append("foreign")
        options |= {f"hub.{name}": values for name, values in OF_REMOTE.items()}
    else:
        options["hub.max_retained_messages"] = [None] * 5 + [1]
        options["hub.filters"] = [None, None, LATEST]
    for name, values in options.items():
        if (value := chance.choice(values)) is not None:
            plan.options[name] = value
    versions = (plan.options.get(name, 5) for name in ("bridge.version", "hub.version_max"))
    if "hub.has_retain" in plan.options and min(versions) < 5:
        plan.options["bridge.retain"] = False  # only MQTT 5 can tell the bridge
    plan.constants["broker_ext.delivery.window.PACKET_IDS"] = 200
    plan.constants["broker_ext.bridges.downloads.TIMEOUT_S"] = 3
    BridgeScript(plan).write()
