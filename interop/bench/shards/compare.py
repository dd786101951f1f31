"""Each scenario on a fresh sharded broker and on an unsharded one, and the tables."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from interop.bench.brokers import Kind
from interop.bench.comparing import is_chosen, tell
from interop.bench.fleet.compare import Figures
from interop.bench.fleet.load import raise_file_limit
from interop.bench.shards import costs, latency, throughput
from interop.bench.shards.rig import running
from interop.bench.table import number, table

SHARDS: Final = 8
SHARE: Final = 0.1
"""Each process's share of a core. Eight shards leave over one of two cores to clients and NATS."""
DEVICES: Final = 250
SECONDS: Final = 6.0
LATENCY_SHARDS: Final = 4
TLS_PART: Final = 3
"""With TLS the fleet size is divided by this number, because handshakes take most of a run."""
PREDICTED: Final = (8, 16, 64)


class Setup(NamedTuple):
    """The size of a run.

    share: of a core, for each broker process.
    devices: for each broker process.
    """

    shards: int
    share: float
    devices: int
    seconds: float


class _Scenario(NamedTuple):
    """A row of the table of throughput.

    is_direct: clients dial the port of their shard, not the shared one.
    """

    name: str
    shape: str
    has_tls: bool = False
    is_direct: bool = True


_P2P: Final = _Scenario("p2p direct", "p2p")
_SCENARIOS: Final = (
    _P2P,
    _Scenario("fanout direct", "fanout"),
    _Scenario("wake direct", "wake"),
    _Scenario("fanin direct", "fanin"),
    _Scenario("wake handed over", "wake", is_direct=False),
    _Scenario("tls p2p", "p2p", has_tls=True),
    _Scenario("tls p2p relayed", "p2p", has_tls=True, is_direct=False),
)


@dataclass
class _Comparison:
    """One run of the command. Each method measures, and returns a table.

    figures: by scenario and number of shards, where 1 is the unsharded broker.
    """

    kind: Kind
    setup: Setup
    figures: dict[str, dict[int, Figures]] = field(default_factory=dict)
    _unsharded: dict[tuple[str, bool], Figures] = field(default_factory=dict)

    def _saturate(self, scenario: _Scenario, shards: int) -> Figures:
        _, share, devices, seconds = self.setup
        if scenario.has_tls:
            devices = max(devices // TLS_PART, 1)
        kind = replace(self.kind, tls=scenario.has_tls)
        with running(kind, shards, is_direct=scenario.is_direct) as rig:
            return throughput.measure(rig, scenario.shape, devices, seconds, share)

    def _control(self, scenario: _Scenario) -> Figures:
        """Return the figures of the unsharded broker, which has only one port."""
        key = scenario.shape, scenario.has_tls
        if key not in self._unsharded:
            self._unsharded[key] = self._saturate(scenario, 1)
        return self._unsharded[key]

    def throughput(self, scenarios: Sequence[_Scenario]) -> str:
        shards, rows = self.setup.shards, []
        for scenario in scenarios:
            tell(scenario.name)
            one, many = self._control(scenario), self._saturate(scenario, shards)
            self.figures[scenario.name] = {1: one, shards: many}
            rates = one["per_s"], many["per_s"], many["per_s"] / one["per_s"]
            cpu_us = one["cpu_us"], many["cpu_us"], many["helpers_us"]
            used = f"{many['idlest_percent']:.0f} to {many['busiest_percent']:.0f} %"
            idle = f"{many['without_load_percent']:.0f} %"
            rows.append([scenario.name, *map(number, (*rates, *cpu_us)), used, idle])
        head = ["deliveries", "unsharded, a second", f"{shards} shards", "times"]
        head += ["unsharded, CPU µs", "shards, µs", "NATS, µs", "share used", "without load"]
        return table(head, rows)

    def latency(self) -> str:
        tell("latency")
        shards = min(LATENCY_SHARDS, self.setup.shards)
        found = self.figures["latency"] = {}
        for count in (1, shards):
            with running(self.kind, count) as rig:
                found[count] = latency.measure(rig.fleet, self.setup.devices, self.setup.seconds)
        rows = []
        for key, title in (("p50_ms", "median"), ("p99_ms", "99th percentile")):
            one, many = found[1][key], found[shards][key]
            rows.append([title, *map(number, (one, many, many / one))])
        title = f"latency at {latency.RATE} messages a second, not held, ms"
        return table([title, "unsharded", f"{shards} shards", "times"], rows)

    def costs(self) -> str:
        """Measure CPU costs. An own message costs a p2p delivery minus the other shard's skip."""
        tell("costs")
        with running(self.kind, 2) as rig:
            found = costs.measure(rig, self.setup.devices, self.setup.seconds)
        unsharded_us = self._control(_P2P)["cpu_us"]
        found["own_us"] = self._saturate(_P2P, 2)["cpu_us"] - found["foreign_us"]
        self.figures["costs"] = {1: {"own_us": unsharded_us}, 2: found}
        rows = [
            ["CPU of a message without shards, µs", number(unsharded_us)],
            ["CPU of an own message, µs", number(found["own_us"])],
            ["CPU of a foreign message, µs", number(found["foreign_us"])],
            ["CPU of a record, µs", number(found["record_us"])],
        ]
        for count in PREDICTED:
            times = costs.predicted_per_s(count, found) * unsharded_us / 1e6
            rows.append([f"predicted for {count} shards with a core each, times", number(times)])
        return table(["p2p", "one shard"], rows)


def run(
    kind: Kind, setup: Setup, chosen: Sequence[str]
) -> tuple[list[str], dict[str, dict[int, Figures]]]:
    """Return tables, and the figures by scenario and number of shards. Raises Lost."""
    raise_file_limit()
    comparison = _Comparison(kind, setup)
    method = (
        f"{kind.name}; each broker process is held to {setup.share:.0%} of a core by SIGSTOP and "
        f"SIGCONT, and has {setup.devices} devices (1/{TLS_PART} of them with TLS); NATS, disk and "
        f"clients are not held; one run of {setup.seconds:g} s a cell"
    )
    texts = [method]
    if scenarios := [one for one in _SCENARIOS if is_chosen(one.name, chosen)]:
        texts.append(comparison.throughput(scenarios))
    if is_chosen("latency", chosen):
        texts.append(comparison.latency())
    if is_chosen("costs", chosen):
        texts.append(comparison.costs())
    return texts, comparison.figures
