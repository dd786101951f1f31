"""The warning about a ``session_expiry_interval`` that ends every session."""

import pytest

from tests.support.mqtt import running


@pytest.mark.parametrize("interval_s", [None, 0, 60])
async def test_an_interval_of_0_is_not_mistaken_for_no_limit(caplog, interval_s):
    async with running(session_expiry_interval_s=interval_s) as broker:
        await broker.offline_session(b"device", b"cmd")
        has_ended = not (await broker.connect(b"device")).connack.session_present
        has_warned = "session_expiry_interval is 0" in caplog.text
        assert has_ended == has_warned == (interval_s == 0)
