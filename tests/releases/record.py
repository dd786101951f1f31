"""Record a release: `python -m tests.releases.record JOB VENV/bin/python`.

VENV has the release installed. `stores` writes fixtures/FORMAT-KIND-VARIANT.tar.xz: the data
directory of a broker that was killed, its backup, its keys, and what its own code read from it.
`surface` adds what the release offers to surface.txt.
`commands` runs commands.py, and writes the command journal to fixtures/commands/FORMAT.tar.xz.

`compacted` is for 0.2.0 alone: it upgrades two stores of format 3, and runs compacted.py on them.
`reported` is for 0.3.0 alone: it runs reported.py on two new stores.
`announced` is for 0.4.0 alone: it does the same with announced.py.
`dropped` is for 0.4.0 alone: it does the same with dropped.py.
`notices` is for 0.4.0 alone: it leaves each kind of pending notice.
`bridged` is for 0.4.0 alone: it leaves a gateway with retained changes that have not crossed.
`handled` is for 0.7.0 alone: it runs handled.py on two new stores.
`crashed` is for 0.8.0 alone: it does the same with crashed.py.
`deployed` is for 0.9.0 alone: it does the same with deployed.py.
`replayed` is for 0.10.0 alone: it does the same with replayed.py.
`parked` is for 2.1.0 alone: it leaves a gateway with parked messages in both directions.
`commanded` is for 3.2.0 alone: it runs commanded.py on two new stores.
`failing` is for 3.3.0 alone: it does the same with failing.py.

Format 3 was recorded from commit 5b06100. Each later format was recorded from its first release in
``RELEASES`` of tests/broker_ext/cluster/releases.py.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.releases import bridged, messages, notices, parked, surface, traffic
from tests.releases.deployment import Deployment

FIXTURES = Path(__file__).with_name("fixtures")


def unpack(name, folder):
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="data")


async def record_store(deployment, variant):
    """An encrypted store ends up with plain rows, and with rows of two keys."""
    async with deployment.serving():
        await traffic.early(deployment)
    if variant != "plain":
        deployment.run("keygen", deployment.folder / "keys", "--id", "older")
    deployment.inside("seed", deployment.kind, deployment.data, deployment.keys)
    if variant != "plain":
        deployment.run("keygen", deployment.keys, "--id", "newer")
    async with deployment.serving(**({"seal_topics": True} if variant == "topics" else {})):
        ids = await traffic.late(deployment)
        deployment.command("backup", deployment.folder / "fixture" / "backup")
    archive_store(deployment, variant, ids, FIXTURES)


def archive_store(deployment, variant, ids, target):
    fixture = deployment.folder / "fixture"
    shutil.copytree(
        deployment.data, fixture / "data", ignore=shutil.ignore_patterns("*.sock", "format-*")
    )
    if deployment.keys:
        shutil.copy(deployment.keys, fixture)
    (sidecar,) = fixture.glob("data/*.identity.json")
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | {"machine": "", "path": ""}))
    content = deployment.inside("dump", deployment.kind, deployment.data, deployment.keys)
    (fixture / "content.json").write_text(json.dumps(content))
    (fixture / "packet_ids.json").write_text(json.dumps(ids))
    name = f"{content['format']}-{deployment.kind}-{variant}.tar.xz"
    with tarfile.open(target / name, "w:xz") as archive:
        archive.add(fixture, ".")


def record_stores(python, folder):
    for kind, variant in product(("sqlite", "lmdb"), ("plain", "sealed", "topics")):
        deployment = Deployment(folder / f"{kind}-{variant}", kind, python)
        deployment.folder.mkdir()
        asyncio.run(record_store(deployment, variant))


def record_compacted(python, folder):
    for kind, variant in (("sqlite", "topics"), ("lmdb", "plain")):
        deployment = Deployment(folder / kind, kind, python)
        unpack(f"3-{kind}-{variant}", deployment.folder)
        fill_and_archive(deployment, variant, "compacted")


def record_new_stores(job, python, folder):
    for kind, variant in (("sqlite", "sealed"), ("lmdb", "plain")):
        deployment = Deployment(folder / kind, kind, python)
        deployment.folder.mkdir()
        if variant != "plain":
            deployment.run("keygen", deployment.folder / "keys")
        fill_and_archive(deployment, variant, job)


def record_notices(python, folder):
    deployment = Deployment(folder, "sqlite", python)
    (FIXTURES / "notices").mkdir(exist_ok=True)
    archive_store(deployment, "plain", asyncio.run(notices.fill(deployment)), FIXTURES / "notices")


def record_gateway(job, fill, python, folder, deployed=Deployment):
    gateway, hub = (deployed(folder / name, "sqlite", python) for name in ("gateway", "hub"))
    for directory in (gateway.folder, hub.folder, FIXTURES / job):
        directory.mkdir(exist_ok=True)
    asyncio.run(fill(gateway, hub))
    archive_store(gateway, "plain", {}, FIXTURES / job)


def fill_and_archive(deployment, variant, job):
    script = Path(__file__).with_name(f"{job}.py")
    command = [deployment.python, "-P", script, deployment.kind, deployment.data, deployment.keys]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    (FIXTURES / job).mkdir(exist_ok=True)
    archive_store(deployment, variant, {}, FIXTURES / job)


def record_commands(python, folder):
    script = Path(__file__).with_name("commands.py")
    journal_format = int(subprocess.check_output([python, "-P", script, folder / "commands.db"]))
    (FIXTURES / "commands").mkdir(exist_ok=True)
    with tarfile.open(FIXTURES / "commands" / f"{journal_format}.tar.xz", "w:xz") as archive:
        archive.add(folder, ".")


def record_surface(python, folder):
    deployment = Deployment(folder, "sqlite", python)
    lines = {*surface.LIST.read_text().splitlines(), *deployment.inside(script="declarations.py")}
    lines |= asyncio.run(surface.answered(deployment))
    lines |= asyncio.run(messages.sent(folder, python))
    os.environ["TMPDIR"] = str(folder)
    lines.update(surface.printed(deployment, "demo", *surface.DEMO))
    surface.LIST.write_text("".join(f"{line}\n" for line in sorted(lines)))


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        jobs = {
            "stores": record_stores,
            "compacted": record_compacted,
            "reported": partial(record_new_stores, "reported"),
            "announced": partial(record_new_stores, "announced"),
            "dropped": partial(record_new_stores, "dropped"),
            "handled": partial(record_new_stores, "handled"),
            "crashed": partial(record_new_stores, "crashed"),
            "deployed": partial(record_new_stores, "deployed"),
            "replayed": partial(record_new_stores, "replayed"),
            "commanded": partial(record_new_stores, "commanded"),
            "failing": partial(record_new_stores, "failing"),
            "commands": record_commands,
            "notices": record_notices,
            "bridged": partial(record_gateway, "bridged", bridged.fill),
            "parked": partial(
                record_gateway, "parked", parked.fill, deployed=parked.LastingDeployment
            ),
            "surface": record_surface,
        }
        jobs[sys.argv[1]](sys.argv[2], Path(scratch))
