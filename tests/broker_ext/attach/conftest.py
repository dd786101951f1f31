import pytest

from tests.broker_ext.attach.network import Site
from tests.broker_ext.inline.conftest import data_directory  # noqa: F401 - a fixture


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)
