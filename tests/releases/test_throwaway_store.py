"""`open_store("memory")`, which the first release offered, still returns a temporary store."""

import gc

from storage import open_store


async def test_a_memory_store_lasts_as_long_as_its_object_and_ignores_the_data_directory(tmp_path):
    store = open_store("memory", tmp_path)
    generations = set()
    for now_ms in (1, 2):
        await store.open(now_ms=now_ms)
        generations.add((await store.log()).generation)
        await store.close()
    assert len(generations) == 1
    assert not list(tmp_path.iterdir())
    scratch = store.directory
    del store
    gc.collect()
    assert not scratch.exists()
