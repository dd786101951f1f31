"""A data directory of each durable kind."""

from pathlib import Path

import pytest

from tests.storage.engine.raw import KINDS, Files


@pytest.fixture(params=KINDS)
def files(request: pytest.FixtureRequest, tmp_path: Path) -> Files:
    return Files(request.param, tmp_path / "data")
