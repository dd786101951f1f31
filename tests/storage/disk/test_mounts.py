"""The nearest mount decides whether a directory is on a copy-on-write file system."""

import pytest

from storage.disk import mounts

pytestmark = pytest.mark.linux("only Linux has the table of mounts")


def test_the_nearest_and_latest_mount_counts(tmp_path, monkeypatch):
    table = tmp_path / "mounts"
    monkeypatch.setattr(mounts, "_MOUNT_TABLE", table)
    assert not mounts.copies_on_write(tmp_path), "there is no table"
    table.write_text(
        "/dev/sda / ext4 rw 0 0\n"
        f"/dev/sdb {tmp_path}/my\\040disk xfs rw 0 0\n"
        f"/dev/sdc {tmp_path}/my\\040disk btrfs rw 0 0\n"
    )
    (tmp_path / "link").symlink_to(tmp_path / "my disk")
    assert mounts.copies_on_write(tmp_path / "link" / "data")
    assert not mounts.copies_on_write(tmp_path / "my")
