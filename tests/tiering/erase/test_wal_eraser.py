"""Erasures in the write-ahead log. `e2e/test_wal_cleanup.py` searches a real bucket for the bytes."""

from kit.harnesses.own_tierer import KEYS
from kit.harnesses.stored_wal import with_wal
from tierd.remote.format.heads import read_head
from tierd.tiering.erase.plan import EraseResult, RemainderKind
from tierd.tiering.wal.release_policy import GRACE_MS


@with_wal()
async def test_other_records_are_logged_again_before_only_the_affected_objects_go(wal):
    active = {wal.view.id: (wal.view.active_base, wal.view.log_end)}
    wal.write({wal.view.id: (0, 1)})
    wal.write({await wal.add_topic("cards", is_deleted=True): (0, 5), **active})

    def log_again(parts):
        assert (list(parts), wal.list_versions()) == ([wal.view.id], [1, 2])
        wal.write(active, is_repeat=True)

    wal.writer.log_again = log_again
    wal.store.begin_upload(wal.key(1))
    plan, result = await wal.erase("cards")
    assert ([erased.stop for erased in plan.partitions], result) == ([5], EraseResult())
    assert (wal.list_versions(), list(wal.store.list_uploads(""))) == ([1, 3], [])


@with_wal()
async def test_last_copy_of_another_topic_fails_the_plan_and_the_erasure(wal):
    wal.write({await wal.add_topic(name, is_deleted=name == "cards"): (0, 5) for name in ("cards", "other")})
    plan, result = await wal.erase("cards")
    (remainder,) = result.remainders
    assert (remainder.kind, remainder.failed, "other-0" in remainder.detail) == (RemainderKind.WAL, True, True)
    assert (plan.remainders, wal.list_versions()) == (result.remainders, [1])
    await wal.add_topic("other", is_deleted=True)
    assert ((await wal.erase("cards"))[1], wal.list_versions()) == (EraseResult(), [])


@with_wal()
async def test_locked_version_is_reported_hidden_and_deleted_later(wal):
    part = await wal.add_topic("cards", is_deleted=True)
    wal.write({part: (0, 5)})
    wal.store.is_locked = True
    for _ in range(2):
        _, result = await wal.erase("cards")
        assert [(item.kind, item.failed) for item in result.remainders] == [(RemainderKind.REFUSED, True)]
    assert read_head(wal.store, KEYS, "cards", part.topic_id, 0).head.erased_all
    wal.store.is_locked = False
    assert ((await wal.erase("cards"))[1], wal.list_versions()) == (EraseResult(), [])


@with_wal()
async def test_objects_that_arrive_late_are_erased(wal):
    part = await wal.add_topic("cards", is_deleted=True)
    wal.write({part: (0, 5)})
    wal.put_void({part: (5, 9)})
    wal.writer.last_failed_ms = wal.clock.now_ms()
    assert ((await wal.erase("cards"))[1], wal.list_versions()) == (EraseResult(is_settled=False), [])
    for arrive in (lambda spans: wal.put(wal.position(1), spans), wal.put_void):
        arrive({part: (0, 5)})
        wal.clock.advance(wal.harness.options.settle_ms)
        await wal.tierer.sweeper.run(dry=False)
        await wal.cleaner.tick()
        await wal.eraser.tick()
        assert wal.list_versions() == []


@with_wal(has_writer=False)
async def test_erasure_of_an_earlier_release_is_applied_once(wal):
    wal.write({wal.view.id: (0, 5)})
    wal.write({wal.view.id: (5, 6)})
    assert await wal.run_for(GRACE_MS) == []
    wal.catalog.erased.advance({wal.view.id: 5})
    await wal.eraser.tick()
    assert wal.list_versions() == [2]
    wal.clock.advance(GRACE_MS)
    requests = []
    wal.store.before = lambda operation, key: requests.append(operation)
    await wal.eraser.tick()
    assert not requests


@with_wal(has_writer=False)
async def test_overwritten_object_without_erased_records_keeps_its_versions(wal):
    wal.write({wal.view.id: (5, 6)})
    key = wal.key(1)
    for data in (b"overwritten", wal.store.get(key)):
        wal.store.keep(key, data, None)
    await wal.run_for(GRACE_MS)
    wal.catalog.erased.advance({wal.view.id: 5})
    await wal.eraser.tick()
    assert sum(not version.listed.marker for version in wal.store.history[key]) == 3
