from tests.broker_ext.inline.conftest import data_directory  # noqa: F401 - a fixture
