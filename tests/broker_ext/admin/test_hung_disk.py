"""``health`` notices a commit that neither fails nor ends."""

from broker_ext.admin.health import Health


async def test_a_hanging_commit_is_a_warning_and_a_slow_commit_is_not(broker, tmp_path):
    async def store_check(after_ms):
        broker.clock.advance(ms=after_ms)
        is_ready, report = await Health(broker.core, tmp_path, lambda: True).ready()
        assert is_ready
        (check,) = (one for one in report["checks"] if one["name"] == "store")
        return check["state"], check["reason"]

    await broker.offline_session(b"device", b"cmd")
    await broker.settled()
    commit = broker.store.hang_submit()
    broker.core.router.publish(b"cmd", b"1", 1)
    await commit.reached.wait()
    assert await store_check(after_ms=3000) == ("ok", "the store writes")
    state, reason = await store_check(after_ms=37_000)
    assert (state, "40 s" in reason) == ("warning", True)
    commit.release()
    await broker.settled()
    assert await store_check(after_ms=60_000) == ("ok", "the store writes")
