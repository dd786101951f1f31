"""A cluster: real nodes over one simulated NATS. A load balancer leads each client to the owner."""

from bisect import insort
from types import SimpleNamespace

from tests.simulation import additions, swarm
from tests.simulation.deployment import Node
from tests.simulation.facts import Down, Stopping, Up
from tests.simulation.networked import blocking, nats
from tests.simulation.networked.servers import Servers, ServersScript, restart_process
from tests.simulation.oracle.manual import cite
from tests.simulation.script import SENDER

WITHOUT = ("clock", "restore")
FAULTS = {"failovers": 0.7, "pauses": 0.4, "partitions": 0.4, "log_faults": 0.3, "moves": 0.3}
"""Further features, and the share of seeds that have them."""
FAILOVER_S = 2.2
NOTICE_S = 5.0
"""A reconnected node learns within this time that it is no longer the owner."""
REPLACED = "is not the owner any more"

FORMER_OWNER = cite(
    "former owner",
    "broker_ext/cluster/README.md",
    "After several seconds, it disconnects its clients",
)


class _NoSockets:
    """Takes the place of the peer listener and of the forwarder, which no client needs here."""

    certificate, port, trouble = b"", 7222, ""

    def __init__(self, *_, **_options):
        pass

    def open(self, *_):
        pass

    async def close(self):
        pass

    leave = close


class ClusterScript(ServersScript):
    """Adds the faults of a cluster to a script. In a step, node 0 is the current owner."""

    restarted_with = ("windows", "webhook")  # a new owner may inherit the others

    def moves_of(self):
        return {
            "failovers": (self.kill,),
            "pauses": (self.hang,),
            "partitions": (self.unplug,),
            "log_faults": (self.log_fault,),
            "moves": (self.move,),
        }

    def _fault(self, verb, **arguments):
        self.add("operator", verb, node=self.chance.choice([0, 0, 0, 1]), **arguments)
        if self.maybe(0.5):
            self.publish(after_s=self.within_a_commit())
        self.add(self.device(), "connect", FAILOVER_S)

    def kill(self):
        commits = self.chance.choice([False, False, 1, 2, 3])
        self._fault("kill", down_s=self.chance.choice([0.05, 3, 8]), commits=commits)

    def stop(self):
        self._fault("stop", down_s=self.chance.choice([0.05, 3]))

    def hang(self):
        self._fault("pause", seconds=self.chance.choice([0.5, 1.5, 4]))

    def unplug(self):
        self._fault("unplug", seconds=self.chance.choice([0.5, 1.5, 4, 8]))

    def move(self):
        self._fault("move")


class Cluster(Servers):
    """Two or three nodes. ``owner`` is the node that most recently began to serve."""

    kind = "cluster"
    states = (
        "failover",
        "failover from a node that runs",
        "gave way",
    )
    stand_ins = {  # noqa: RUF012
        "storage.log.links.NatsConnection": nats.Connection,
        "storage.log.replica.Event": blocking.Event,
        "concurrent.futures.Future.result": blocking.result,
        "storage.disk.sqlite.SqliteStore._connect": blocking.connect,
        "broker_ext.cluster.node.PeerListener": _NoSockets,
        "broker_ext.cluster.node.Forwarder": _NoSockets,
        "broker_ext.cluster.node.address": SimpleNamespace(hosts=lambda *_: ("", "node")),
        "broker_ext.plugin.lifecycle.owns_process": lambda: True,
        "broker_ext.plugin.lifecycle.restart_process": restart_process,
    }

    @classmethod
    def draw(cls, plan):
        swarm.draw(plan, WITHOUT)
        chance = plan.chance("cluster")
        plan.features += [name for name, share in FAULTS.items() if chance.random() < share]
        plan.speeds["nodes"] = chance.choice([2, 2, 3])
        script = ClusterScript(plan)
        script.write()
        additions.draw(script, SENDER)

    def __init__(self, world):
        super().__init__(world)
        self.owner = None
        self._takeover = 0
        self._is_down = False
        for name in "abc"[: world.plan.speeds["nodes"]]:
            own = {"servers": ["nats://nats"], "name": name, "bootstrap": name == "a"}
            self.add_node(Node(world, name, world.plan.options | {"cluster": own}))

    @property
    def is_up(self):
        return self.owner is not None and self.owner.is_up and not self._is_down

    def dial(self, client):
        return self.world.network.dial(client, self.owner.address) if self.is_up else None

    def program(self):
        return (self.owner.process, self.owner.plugin) if self.owner.is_up else None

    def node_of(self, number):
        return self.nodes[(self.nodes.index(self.owner) + number) % len(self.nodes)]

    def ends(self, node, how):
        if node is self.owner and not self._is_down:
            self._is_down = True
            self.facts.add(Down, how)
        if node is not self.owner:
            self.end(node, REPLACED)

    def serves(self, node):
        old, takeover = self.owner, node.plugin.broker.opened.log.boot
        if self.is_up and takeover < self._takeover:
            self.begin(node, REPLACED)  # it was succeeded while it started, and finds that out soon
            return
        if old is not None and not self._is_down:
            self.world.reached["failover from a node that runs"] += 1
            self._note_lost(old)
        self.world.reached["failover"] += old not in (None, node)
        self.owner, self._takeover, self._is_down = node, takeover, False
        self.facts.add(Up, self.options)

    def _note_lost(self, old):
        """Record a replaced owner as killed when its fault began, as its sessions see it."""
        now = self.facts.tick()
        begins = (one.begin for one in self.spans if one.end > now - NOTICE_S)
        last_up = max(fact.at for fact in self.facts if type(fact) is Up)
        since = max(min(begins, default=now), last_up) + 1e-8
        insort(self.facts, Down(since, "killed"), key=lambda fact: fact.at)
        self.facts.add(Down, "killed")
        self.begin(old, REPLACED)

    def excuse(self, finding, evidence):
        """Excuse findings caused by a former owner that did not yet know of its successor."""
        if finding.rule == "lost":
            return FORMER_OWNER if self._has_ended_unaware(finding, evidence) else None
        if finding.rule != "not-subscribed":
            return None
        message = finding.message
        (link,) = (one.link for one in message.arrivals if one.at == finding.at)
        has_asked = any(one.link is link and one.takes(message) for one in evidence.subscriptions)
        are_left_behind = any(
            max(link.opened, message.link.opened) < one.begin < finding.at
            for one in self.spans
            if one.what == REPLACED
        )
        return FORMER_OWNER if has_asked and are_left_behind else None

    def _has_ended_unaware(self, finding, evidence):
        """Whether a clean session of a former owner lacks what only the new one has accepted."""
        return any(
            link.opened < one.begin < finding.message.accepted
            for link in evidence.links.get(finding.client, ())
            if not link.last_expiry_s and any(one.at == finding.at for one in link.arrivals)
            for one in self.spans
            if one.what == REPLACED
        )

    def heal(self):
        super().heal()
        for node in self.nodes:
            self._plug_in(node)
        self.world.loop.run(NOTICE_S)

    def inspect(self):
        self.owner.inspect()
        for node in self.nodes:
            if node.is_up and node is not self.owner:
                self.world.fail("two-owners", f"node {node.address[0]} still serves")
        for row in (self.answer_of(self.owner, "cluster") or {}).get("nodes", ()):
            if row["trouble"] or row["role"] == "away":
                self.world.fail("no-standby", f"{row}")

    # ------------------------------------------------------------------------------------- steps

    def ask(self, name, **arguments):
        self.ask_node(self.owner, name, **arguments)

    def unplug(self, node, seconds):
        """Cut a node off from NATS. Its clients stay."""
        one = self.node_of(node)
        self.begin(one, "is unplugged")
        self.nats.unreachable.add(one.machine)
        self.world.loop.later(seconds, self._plug_in, one)

    def _plug_in(self, node):
        if node.machine in self.nats.unreachable:
            self.nats.unreachable.remove(node.machine)
            self.world.loop.later(NOTICE_S, self._has_noticed, node)

    def _has_noticed(self, node):
        if node.machine not in self.nats.unreachable:
            self.end(node, "is unplugged")

    def move(self, node):
        self.facts.add(Stopping, tuple(self.world.clients))
        self.begin(None, "the sessions move")
        self.world.loop.later(NOTICE_S, self.end, None, "the sessions move")
        self.owner.ask("cluster_move", {"node": self.node_of(node + 1).address[0]}, lambda *_: None)
