"""A real broker for the tests of your devices and backends.

For the pytest fixture ``mqtt_broker``, add ``pytest_plugins = ["broker_ext.testing.fixtures"]`` to
your top-level ``conftest.py``.
"""

from broker_ext.testing.broker import BackgroundBroker

__all__ = ["BackgroundBroker"]
