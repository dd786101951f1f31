import pytest

from broker_ext.config.settings import Settings


@pytest.fixture(autouse=True)
def data_directory(tmp_path, monkeypatch):
    """The brokers of these tests have the default data directory, where crashes are counted."""
    monkeypatch.chdir(tmp_path)
    directory = tmp_path / Settings().data
    directory.mkdir()
    return directory
