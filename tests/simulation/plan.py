"""A plan is all that a world needs to run: it can be printed, stored as JSON, and shrunk."""

import json
import random
from dataclasses import asdict, dataclass, field
from typing import NamedTuple


class Step(NamedTuple):
    """``who`` calls its method ``verb``, ``after_s`` seconds after the previous step.

    who: a client, or "operator" for the deployment.
    """

    after_s: float
    who: str
    verb: str
    arguments: dict

    def __str__(self):
        arguments = " ".join(f"{name}={value}" for name, value in self.arguments.items())
        return f"after {self.after_s:g} s: {self.who} {self.verb} {arguments}".rstrip()


@dataclass
class Plan:
    """The configuration and the steps of one simulated run.

    kind: of the deployment.

    features: those that the seed has drawn, for the report of what was reached.
    options: of the plugin, and amqtt's ``session_expiry_interval``.
    constants: of the broker's modules, by their full names.
    speeds: ``commit_s`` of the disks and ``delay_s`` of the network.
    clients: name -> traits (``Client``).
    handlers: name -> traits (``handlers.program``).
    """

    kind: str
    seed: int
    features: list = field(default_factory=list)
    options: dict = field(default_factory=dict)
    constants: dict = field(default_factory=dict)
    speeds: dict = field(default_factory=dict)
    clients: dict = field(default_factory=dict)
    steps: list = field(default_factory=list)
    handlers: dict = field(default_factory=dict)

    def chance(self, purpose):
        """Return a seeded random generator that is independent of those for other purposes."""
        return random.Random(f"{self.kind} {self.seed} {purpose}")  # noqa: S311 - no secret

    def to_json(self):
        """Return JSON with a line for each step."""
        fields = asdict(self)
        steps = ",\n".join(f"  {json.dumps(step)}" for step in fields.pop("steps"))
        lines = "".join(
            f" {json.dumps(name)}: {json.dumps(one)},\n" for name, one in fields.items()
        )
        return f'{{\n{lines} "steps": [\n{steps}\n ]\n}}\n'

    @classmethod
    def from_json(cls, text):
        plan = cls(**json.loads(text))
        plan.steps = [Step(*step) for step in plan.steps]
        return plan
