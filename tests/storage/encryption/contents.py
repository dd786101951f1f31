"""Fills a store with secrets, and reads its contents back."""

from dataclasses import replace

from storage.api import OWN_COPY, Advance, Claim, Delivery, Prune, Retain, StoreWill, Will
from tests.storage.harness import A, Dump, message
from tests.storage.maintenance.stores import Files, content

SECRET = b"the-secret-payload"
TOPIC = b"plans/of-the/secret-topic"


def raw_bytes(files: Files) -> bytes:
    """Everything in the data directory."""
    return b"".join(path.read_bytes() for path in files.data.rglob("*") if path.is_file())


async def everything_once(files: Files) -> None:
    """Store secrets as messages, retained messages, retained copies and wills, and delete some."""
    store = files.store()
    await store.open()
    dev = await store.subscriber(b"dev", TOPIC, b"plans/#")
    for size in (1, 300, 5000):
        secret = message(TOPIC, SECRET * size, properties=b"\x26\x00\x01k\x00\x07" + b"secret!")
        await store.append(secret, secret)
        await store.do(
            Advance(
                dev.id,
                A,
                cursor=(await store.store.log()).head,
                claims=[Claim(1, (Delivery(1, 10, 1, OWN_COPY),))] if size == 1 else (),
                held=[(1, secret)],
                checkpoint=True,
            )
        )
        await store.do(Retain(secret))
        await store.do(StoreWill(Will(b"dev", A, b"", secret)))
    await store.do(Prune(through=2, before_ms=0, blocks_max=100))
    assert SECRET not in raw_bytes(files)  # while it is open, with its write-ahead log
    await store.stop()


def in_order(dump: Dump) -> Dump:
    """Retained messages in topic order, whatever the store's."""
    return content(replace(dump, retained=sorted(dump.retained)))
