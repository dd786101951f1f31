"""Slow password hashes stay within the limits of a container."""

import os

import pytest

from broker_ext.access.passwords import hashes_at_once
from broker_ext.system import resources

VERSION_1 = "5:memory:/docker/1\n4:cpu,cpuacct:/docker/1\n"


@pytest.mark.parametrize(
    ("membership", "files", "at_once"),
    [
        ("", {}, 8),
        ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, 8),
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"memory.max": 128 << 20}, 1),
        ("0::/slice/unit", {"slice/memory.max": 1 << 30, "slice/unit/memory.max": "max"}, 4),
        (VERSION_1, {"memory/memory.limit_in_bytes": 512 << 20}, 2),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": 12_000, "cpu/cpu.cfs_period_us": 1000}, 3),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 1000}, 8),
    ],
)
def test_concurrent_hashes_follow_the_cgroup_limits_on_a_host_with_48_cores(
    membership, files, at_once, tmp_path, monkeypatch
):
    for name, content in (files | {"membership": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(resources, "CGROUPS", tmp_path)
    monkeypatch.setattr(resources, "MEMBERSHIP", tmp_path / "membership")
    monkeypatch.setattr(os, "process_cpu_count", lambda: 48)
    assert hashes_at_once(resources.usable_cores(), resources.memory_limit_bytes()) == at_once
