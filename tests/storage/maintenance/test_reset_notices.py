"""A session with damaged or missing rows does not resume, and a repair leaves a 410 for it."""

import pytest

from storage.api import GROUP, SESSION_GONE, Advance, Claim, Delivery
from storage.api.errors import RecordDamaged
from storage.maintenance.repair import repair
from storage.rows.kv import U64, Space
from storage.rows.names import key_of
from storage.rows.records import encode_claim
from tests.storage.harness import A, message
from tests.storage.maintenance.stores import LONG, populate

pytestmark = pytest.mark.thorough

SHARED = GROUP + b"g/b"


def first_row(files, space, client_id):
    """Return the key of a consumer's first row in a space."""

    def work(txn):
        packed_id = txn.get(Space.CLIENT, key_of(client_id))
        return next(key for key, _ in txn.scan(space) if key.startswith(packed_id))

    return files.read(work)


def lose(files, space, client_id):
    key = key_of(client_id) if space is Space.CLIENT else first_row(files, space, client_id)
    files.write(lambda txn: txn.delete(space, key))


async def repaired(files):
    _, done, _ = repair(files.data, keep_in=files.path / "damaged")
    return done, (await files.dump()).consumers


@pytest.mark.parametrize(
    "spaces",
    [[Space.CONSUMER], [Space.SUBSCRIPTION], [Space.CLAIM], [Space.SUBSCRIPTION, Space.CLIENT]],
    ids=lambda spaces: "+".join(space.name for space in spaces),
)
async def test_a_session_that_has_lost_a_row_is_replaced_by_a_notice(files, spaces):
    before = await populate(files)
    for space in spaces:
        lose(files, space, b"flying")
    done, after = await repaired(files)
    assert (list(done.resets), done.has_unknown_resets) == (["flying"], False)
    told = after[b"flying"]
    assert (told.consumer.notice, told.subscriptions, told.claims) == (SESSION_GONE, (), ())
    assert told.consumer.deadline_ms is not None
    assert after[b"behind"] == before.consumers[b"behind"]


async def test_a_session_with_an_outdated_claim_is_replaced_by_a_notice(files):
    before = await populate(files)
    key = first_row(files, Space.CLAIM, b"flying")
    old = encode_claim(before.consumers[b"flying"].consumer.id, Claim(1, (Delivery(86, 7, 2),)))
    files.write(lambda txn: txn.put(Space.CLAIM, key, old))
    _, after = await repaired(files)
    assert after[b"flying"].consumer.notice == SESSION_GONE


async def test_a_group_that_has_lost_a_claim_is_reported_and_keeps_the_rest(files):
    before = await populate(files)
    lose(files, Space.CLAIM, SHARED)
    done, after = await repaired(files)
    assert list(done.resets) == [SHARED.decode()]
    assert after[SHARED].claims == before.consumers[SHARED].claims[1:]


async def test_a_removed_group_leaves_no_record(files):
    await populate(files)
    lose(files, Space.SUBSCRIPTION, SHARED)
    _, after = await repaired(files)
    assert SHARED not in after


@pytest.mark.parametrize(("space", "told"), [(Space.SUBSCRIPTION, [LONG]), (Space.CONSUMER, [])])
async def test_a_notice_needs_the_whole_of_a_long_client_id(files, space, told):
    store = files.store()
    await store.open()
    await store.subscriber(LONG, b"a")
    await store.stop()
    lose(files, space, LONG)
    done, after = await repaired(files)
    assert (len(done.resets), list(after)) == (1, told)


@pytest.mark.parametrize(("name", "number"), [(b"behind", 99), (b"behinf", 1)])
async def test_a_damaged_lookup_row_resets_no_session(files, name, number):
    before = await populate(files)
    lose(files, Space.CLIENT, b"behind")
    files.write(lambda txn: txn.put(Space.CLIENT, name, U64.pack(number)))
    done, after = await repaired(files)
    assert (done.resets, done.has_unknown_resets, after) == ({}, False, before.consumers)


async def test_a_damaged_record_without_a_name_makes_the_count_unknown(files):
    await populate(files)
    files.flip(Space.CONSUMER, first_row(files, Space.CONSUMER, b"behind"), 5)
    lose(files, Space.CLIENT, b"behind")
    done, _ = await repaired(files)
    assert done.has_unknown_resets


async def test_a_notice_does_not_take_the_id_of_a_lost_group_member(files):
    store = files.store()
    await store.open()
    group = await store.subscriber(SHARED, b"b")
    member = await store.subscriber(b"member", b"$share/g/b")
    await store.append(message(b"b"))
    await store.do(Advance(group.id, A, 1, claims=[Claim(1, (Delivery(1, 1, 1),), member.id)]))
    await store.stop()
    lose(files, Space.CONSUMER, b"member")
    files.flip(Space.META, b"ends", 1)
    _, after = await repaired(files)
    assert after[b"member"].consumer.id > member.id


async def test_a_session_that_lacks_a_subscription_row_is_damaged(files):
    before = await populate(files)
    lose(files, Space.SUBSCRIPTION, b"behind")
    store = files.store()
    await store.open()
    try:
        with pytest.raises(RecordDamaged):
            await store.store.snapshot(b"behind")
        assert await store.store.snapshot(b"done") == before.consumers[b"done"]
    finally:
        await store.store.close()
