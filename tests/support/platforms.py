"""Skips what needs Linux on other systems. The marker ``linux`` does the same for a whole test."""

import sys
from pathlib import Path

import pytest

IS_LINUX = sys.platform == "linux" and Path("/proc/self").is_dir()
"""A sandbox without /proc counts as another system."""
SHARDS = "shards run only there"


def require_linux(reason):
    if not IS_LINUX:
        pytest.skip(f"needs Linux: {reason}")
