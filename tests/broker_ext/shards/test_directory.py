"""Validation of a sharded data directory: its manifest, and the label in each shard's directory."""

import re
import shutil

import pytest

from broker_ext.config.shards import ShardSettings
from broker_ext.shards.directory import (
    LABEL,
    MANIFEST,
    ShardLabel,
    check_directory,
    prepare_layout,
    read_label,
    read_manifest,
    write_layout,
)
from storage.api.errors import StoreUnusable

pytestmark = pytest.mark.thorough


def content(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.fixture
def data(tmp_path):
    """Three shards with a store each."""
    data = tmp_path / "data"
    prepare_layout(data, 3)
    for index in range(3):
        (data / f"shard-{index}" / "history.sqlite").write_text(f"store {index}")
    return data


def swap(data):
    (data / "shard-1").rename(data / "aside")
    (data / "shard-2").rename(data / "shard-1")
    (data / "aside").rename(data / "shard-2")


def bring_a_foreign_shard(data):
    write_layout(data.parent / "other", 3)
    shutil.rmtree(data / "shard-2")
    (data.parent / "other" / "shard-2").rename(data / "shard-2")


def unshard(data):
    shutil.rmtree(data)
    data.mkdir()
    (data / "history.mdb").touch()


def manifest(text):
    return lambda data: (data / MANIFEST).write_text(text)


@pytest.mark.parametrize(
    ("damage", "count", "reason"),
    [
        (lambda _: None, 4, "it has 3 shards, not 4"),
        (swap, 3, "shard-1: it is the directory of shard 2 of 3, not of shard 1 of 3"),
        (bring_a_foreign_shard, 3, "shard-2: it is a shard of another broker"),
        (lambda data: shutil.rmtree(data / "shard-2"), 3, "directory of shard 2 is missing"),
        (
            lambda data: (data / "shard-2" / LABEL).unlink(),
            3,
            "shard-2: the directory is not empty",
        ),
        (lambda data: (data / "shard-2" / LABEL).write_text("{"), 3, "it cannot be read"),
        (lambda data: (data / MANIFEST).unlink(), 3, "shards.json is missing"),
        (unshard, 3, "amqtt-durable split"),
        (manifest('{"format": 2}'), 3, "has format 2.*upgrade amqtt-durable"),
        (manifest('{"unfinished": "split"}'), 3, "`amqtt-durable split` has not finished"),
    ],
)
def test_a_wrong_layout_is_refused_by_name_and_left_as_it_is(data, damage, count, reason):
    (data / "shard-0" / LABEL).unlink()
    (data / "shard-0" / "history.sqlite").unlink()  # a new disk, which must not get its label yet
    damage(data)
    before = content(data)
    with pytest.raises(StoreUnusable, match=reason):
        prepare_layout(data, count)
    assert content(data) == before


def test_a_new_disk_gets_its_label(data):
    shutil.rmtree(data / "shard-1")
    (data / "shard-1" / "lost+found").mkdir(parents=True)
    assert read_label(data / "shard-1") is None
    found = prepare_layout(data, 3)
    assert read_label(data / "shard-1") == ShardLabel(found.id, 1, 3)


def test_a_replica_may_lack_a_directory(data):
    shutil.rmtree(data / "shard-1")
    found = prepare_layout(data, 3, is_replica=True)
    assert read_label(data / "shard-1") == ShardLabel(found.id, 1, 3)


def test_a_first_start_that_was_killed_before_the_manifest_begins_again(tmp_path):
    write_layout(tmp_path, 3)
    (tmp_path / MANIFEST).unlink()
    found = prepare_layout(tmp_path, 2)
    assert read_manifest(tmp_path) == found
    assert read_label(tmp_path / "shard-1") == ShardLabel(found.id, 1, 2)


def test_the_directory_of_one_shard_is_refused_as_the_data_directory(data):
    with pytest.raises(StoreUnusable, match="serve the directory above it with `--shards 3`"):
        prepare_layout(data / "shard-1", 3)


@pytest.mark.parametrize(
    ("folder", "shards", "reason"),
    [
        (".", None, "it has 3 shards: serve it with `--shards 3`"),
        ("shard-1", None, "it is the directory of shard 1 of 3"),
        (".", ShardSettings(3), "only `amqtt-durable serve`"),
        ("shard-1", ShardSettings(3, index=2), "not of shard 2 of 3"),
        ("shard-1", ShardSettings(6, index=1), "not of shard 1 of 6"),
    ],
)
def test_a_directory_that_does_not_match_the_shard_settings_is_refused(
    data, folder, shards, reason
):
    with pytest.raises(StoreUnusable, match=reason):
        check_directory(data / folder, shards)


def test_a_shard_takes_its_own_directory_and_not_that_of_another_broker(data):
    check_directory(data / "shard-2", ShardSettings(3, index=2))
    bring_a_foreign_shard(data)
    with pytest.raises(StoreUnusable, match="a shard of another broker"):
        check_directory(data / "shard-2", ShardSettings(3, index=2))


def test_the_refusal_of_a_store_without_a_label_says_how_to_make_one(data):
    (data / "shard-2" / LABEL).unlink()
    with pytest.raises(StoreUnusable) as refusal:
        prepare_layout(data, 3)
    (data / "shard-2" / LABEL).write_text(re.search("{.*}", str(refusal.value))[0])
    prepare_layout(data, 3)
