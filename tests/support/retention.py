"""Drives the retention of a running broker in the way that its timer does."""


async def run_retention(core):
    """Wake retention, and wait for compaction and for the limits that compaction starts."""
    await _until_idle(core.retention)  # a run that has begun may not see the newest messages
    core.retention.wake()
    await _until_idle(core.retention)


async def _until_idle(retention):
    while retention._tasks:
        await retention._tasks.wait()
