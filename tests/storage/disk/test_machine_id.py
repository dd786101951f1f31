"""Which machine ids count as evidence that a disk was cloned."""

import pytest

from storage.disk import machine_id as module
from storage.disk.machine_id import machine_id

pytestmark = [pytest.mark.each_store, pytest.mark.linux("mount tables have POSIX paths")]

ROOT = "/dev/root / ext4 ro 0 0\n"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Returns a function that sets the id and the further mounts of the machine."""
    etc = tmp_path.resolve() / "etc"
    etc.mkdir()
    monkeypatch.setattr(module, "_ID_FILE", etc / "machine-id")
    monkeypatch.setattr("storage.disk.mounts._MOUNT_TABLE", tmp_path / "mounts")

    def boot(text, mounts=""):
        (etc / "machine-id").write_text(f"{text}\n")
        if mounts is not None:
            (tmp_path / "mounts").write_text(ROOT + mounts.format(etc=etc))

    return boot


@pytest.mark.parametrize(
    ("mounts", "counts"),
    [
        ("", True),
        (None, True),  # no /proc
        ("/dev/sda2 {etc} ext4 rw 0 0\n", True),
        ("tmpfs {etc} tmpfs rw 0 0\n/dev/sda2 {etc} ext4 rw 0 0\n", True),
        ("tmpfs {etc}/machine-id tmpfs ro 0 0\n", False),
        ("/dev/root {etc}/machine-id ext4 ro 0 0\n", False),
        ("tmpfs {etc} tmpfs rw 0 0\n", False),
        ("overlay / overlay rw 0 0\n", False),
        ("fuse-overlayfs / fuse.fuse-overlayfs rw 0 0\n", False),
        ("overlay /var/lib/docker/overlay2/1/merged overlay rw 0 0\n", True),  # Docker's host
    ],
)
def test_only_a_plain_file_on_a_disk_counts(machine, mounts, counts):
    machine("1" * 32, mounts)
    assert machine_id() == ("1" * 32 if counts else "")


async def test_a_store_that_recorded_a_temporary_id_keeps_its_generation(machine, files):
    """Releases up to 0.6.0 recorded any id."""
    machine("1" * 32)
    db = files.database()
    await db.open()
    for digit in "23":
        machine(digit * 32, "tmpfs {etc}/machine-id tmpfs ro 0 0\n")
        assert (await db.reopen()).minted == ""
    await db.stop()


async def test_another_permanent_id_starts_a_new_generation(machine, files):
    machine("1" * 32)
    db = files.database()
    await db.open()
    machine("2" * 32)
    assert (await db.reopen()).minted == "copied: from another machine"
    await db.stop()
