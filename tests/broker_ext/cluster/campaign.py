"""The crash campaign on a cluster.

Owners and NATS servers are killed, and the oracle checks the packets that clients received. Run
``python -m tests.broker_ext.cluster.campaign [SEED [KILLS]]``.
"""

import asyncio
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import SystemRandom
from typing import Any

from tests.broker_ext.cluster.node import STEPS
from tests.broker_ext.cluster.nodes import NAMES, PAUSED, Nodes
from tests.crash.broker import Fate
from tests.crash.campaign import WINDOWS, Campaign, Verdict


class ClusterCampaign(Campaign):
    """A crash campaign that kills, stops or pauses the current owner ``kills`` times."""

    def __init__(self, folder: Path, seed: int, kills: int) -> None:
        super().__init__(folder, "sqlite", seed, kills)
        self.nodes: Any = Nodes(folder, self.rng)
        self.broker = self.nodes

    def _fate(self, before: Fate | None) -> Fate:
        rng = self.rng
        point = rng.choice(["", "stop.", PAUSED, *STEPS]) if before is not None else ""
        return Fate(point, rng.randint(1, 20), rng.choice(WINDOWS))

    async def _one_life(self, fate: Fate) -> str:
        self.world.port = self.nodes.ports[self.rng.choice(NAMES)]
        return f"{await super()._one_life(fate)} {fate}"

    async def _inspect(self) -> None:
        """Skip the store check after each kill. The replicas are compared at the end."""

    async def _live(self) -> None:
        try:
            await super()._live()
            for difference in await self.nodes.differences():
                self.facts.fail("replicas-differ", difference)
        finally:
            await self.nodes.end()


async def run(
    folder: Path, seed: int, kills: int, tell: Callable[[str], None] = lambda _: None
) -> Verdict:
    """Run the campaign. If a promise is broken, the trace is saved in ``history.txt``."""
    campaign = ClusterCampaign(folder, seed, kills)
    campaign.tell = tell
    return await campaign.run()


def main() -> None:
    seed, kills = [
        *map(int, sys.argv[1:]),
        *(SystemRandom().randrange(1 << 32), 20)[len(sys.argv) - 1 :],
    ]
    sys.stdout.write(f"seed {seed}, kills {kills}\n")

    def say(line: str) -> None:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()

    folder = Path(tempfile.mkdtemp(prefix="cluster-"))
    verdict = asyncio.run(run(folder, seed, kills, say))
    say(str(dict(verdict.counts)))
    say(verdict.wrong or "nothing is broken")
    if verdict.wrong:
        say(str(folder))
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
