"""Unpacks a store that a release recorded, and compares its contents after an upgrade."""

import json
from copy import deepcopy
from unittest import mock

from storage.disk.space import DiskSpace
from storage.maintenance.files import database_file, sidecar_file
from storage.rows.meta import OLDEST_READ_FORMAT
from storage.upgrade.layouts import format_of
from storage.upgrade.trees import open_trees
from tests.releases import inside
from tests.releases.deployment import Deployment
from tests.releases.record import unpack

DERIVED = {
    ".format",
    ".log.bytes",
    ".log.boot",
    *(f".ends.{name}" for name in ("bytes", "blocks", "marks", "marks_merged", "next_account")),
    *(f".ends.{name}" for name in ("indexed", "cleaned", "judged", "released", "revisited")),
    *(f".ends.journal_{name}" for name in ("first", "next", "room", "capacity")),
    *(f".ends.{name}" for name in ("next_filter", "watermark", "lost", "forced")),
    ".log.forced",
}
"""Fields that an upgrade computes again."""
REMOVED = {"next_topic", "gone", "worker", "unpinned"}
EPOCH = b"\0epoch".hex()


class RecordedDeployment(Deployment):
    """A fixture, unpacked as if its broker had been killed right here."""

    def __init__(self, folder, name):
        super().__init__(folder, name.split("-")[1])
        unpack(name, folder)
        self.file, self.sidecar = (at(self.data, self.kind) for at in (database_file, sidecar_file))
        place = {"path": str(self.file.resolve()), "inode": self.file.stat().st_ino}
        self.sidecar.write_text(json.dumps(json.loads(self.sidecar.read_text()) | place))
        for marker in self.data.glob("*.marker-*"):
            marker.unlink()
        self.content = json.loads((folder / "content.json").read_text())
        rename_fields(self.content)
        self.packet_ids = json.loads((folder / "packet_ids.json").read_text())
        self.generation = self.content["log"]["generation"]

    async def dump(self):
        """Read the whole store. A large disk is simulated, to keep the default of `max_bytes`."""
        with mock.patch.object(DiskSpace, "of", return_value=DiskSpace(1 << 50, 1 << 40)):
            return await inside.dump(self.kind, self.data, self.keys)

    async def must_be_whole(self):
        found, recorded = await self.dump(), self.content
        if recorded["format"] == 3:
            recorded = in_todays_terms(recorded, found)
        ignored = {".format"}
        if recorded["format"] < OLDEST_READ_FORMAT:
            ignored = DERIVED | REMOVED
        if recorded["format"] == 14:
            recorded = with_states(recorded)
        if recorded["format"] < 16:
            describe_dropped_backlogs(recorded)
            recorded = with_pending_states(recorded)
        if epochs := [key for key in recorded.get("states", ()) if key.startswith(EPOCH)]:
            ignored |= {f".states.{max(epochs)}"}  # each dump begins an epoch with a random name
        assert list(differences(recorded, found, ignored)) == []
        return found

    def must_be_unchanged(self):
        with open_trees(self.file, self.kind) as trees:
            assert format_of(trees) == self.content["format"]
        assert not [path for path in self.data.iterdir() if path.is_dir()]

    def replace(self, tree, key, value):
        with open_trees(self.file, self.kind, writes=True) as trees:
            trees.replace(tree, key, value)


def with_pending_states(recorded):
    """Up to format 15, next_packet_id 0 marks a reset; up to format 13 only in an empty record."""
    recorded = deepcopy(recorded)
    for session in recorded["sessions"]:
        consumer = session["consumer"]
        has_state = session["subscriptions"] or session["claims"] or session["inbound"]
        old = consumer.get("notice") or {}
        pending = "nothing"
        if consumer["next_packet_id"] == 0 and (recorded["format"] >= 14 or not has_state):
            pending = "reset"
        elif old.get("kind") == "doubt":
            pending = {409: "unchecked", 410: "gap"}[old["code"]]
        consumer["notice"] = {"pending": pending, "times": old.get("times", 0)}
        consumer["next_packet_id"] = consumer["next_packet_id"] or 1
    return recorded


def describe_dropped_backlogs(recorded):
    """Up to format 15, a dropped backlog was described in the fields of a session."""
    for record in (session["consumer"] for session in recorded["sessions"]):
        if record["client_id"].startswith("\0dropped/"):
            through = record.pop("qos0_after")
            record["dropped"] = {
                "subscriber": record.pop("user"),
                "reason": record.pop("login"),
                "through": None if through == 1 << 62 else through,
            }


def with_states(recorded):
    """Format 14 has stored states as wills."""
    wills = [one for one in recorded["wills"] if not one["client_id"].startswith("\0")]
    states = {
        one["incarnation"].encode("latin-1").hex(): one["message"]["payload"]
        for one in recorded["wills"]
        if one not in wills
    }
    return recorded | {"wills": wills, "states": states}


def in_todays_terms(recorded, found):
    """Apply the two translations of storage.upgrade.format3."""
    numbers = [message["offset"] for message in found["retained"]]
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    for message, number in zip(recorded["retained"], numbers, strict=True):
        message["offset"] = number
    for session in recorded["sessions"]:
        for subscription in session["subscriptions"]:
            if subscription["options"] == 0x40:
                subscription.update(options=0, retained={"through": len(numbers), "after": ""})
    return recorded


def differences(recorded, found, ignored, path=""):
    """Compare all that was recorded. Later formats may have more fields."""
    if isinstance(recorded, dict) and isinstance(found, dict):
        for key in recorded.keys() - ignored:
            if f"{path}.{key}" not in ignored:
                yield from differences(recorded[key], found.get(key), ignored, f"{path}.{key}")
    elif isinstance(recorded, list) and len(recorded) == len(found):
        for number, pair in enumerate(zip(recorded, found, strict=True)):
            yield from differences(*pair, ignored, f"{path}[{number}]")
    elif recorded != found:
        yield path, recorded, found


def rename_fields(recorded):
    """Give the fields that a release has recorded the names that they have today."""
    for session in recorded["sessions"] if recorded["format"] < 14 else ():
        session["copies"] = session.pop("held")
        session["consumer"]["next_copy"] = session["consumer"].pop("next_held")
