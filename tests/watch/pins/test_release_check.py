"""A pin that is the last local copy is released only once the bucket's objects are confirmed."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kit.harnesses.verify import flip, replaced
from kit.harnesses.watched_replica import MAX_AGE_MS, create_fleet, with_watched_replica
from tierd.base.errors import RemoteUnavailable
from tierd.reader.catalog.schema import CopyState
from tierd.remote.format.heads import HEAD
from tierd.storage.format import file_names

DAMAGE = {
    ".rsm-manifest": lambda raw: raw.replace(b'"startOffset"', b'"stbrtOffset"'),
    ".log": flip,
}


def delete_first_segment(replica):
    for path in replica.directory.glob(file_names.log_file(0).replace(".log", ".*")):
        path.unlink()


@pytest.mark.parametrize("suffix", DAMAGE)
@pytest.mark.parametrize("is_slice", [False, True])
@with_watched_replica()
async def test_leader_uploads_a_damaged_segment_again_before_it_unpins(watched, suffix, is_slice):
    if is_slice:
        watched.replica.append(2)
        await watched.commit()
        await watched.cycle(MAX_AGE_MS)
    watched.replica.append(3)
    data = watched.replica.log
    watched.replica.roll()
    watched.report_ends()
    await watched.tierer.pipeline.run_once()
    await watched.tierer.leadership.wait_for_slices()
    await watched.tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
    delete_first_segment(watched.replica)
    assert len(watched.segments) == 1 + is_slice
    damaged = watched.segments[0]
    replaced(watched.store, damaged.stem + suffix, DAMAGE[suffix])
    await watched.tierer.pipeline.update_pins()
    async with asyncio.timeout(60):
        while watched.segments[0].stem == damaged.stem:
            assert file_names.log_file(0) in [path.name for path in watched.pinned_logs]
            await watched.cycle()
    await watched.cycle(60_000)
    assert watched.archived_log == data
    assert file_names.log_file(0) not in [path.name for path in watched.pinned_logs]
    assert watched.failures == []


@pytest.mark.parametrize("suffix", DAMAGE)
@with_watched_replica()
async def test_leader_repairs_an_unpinned_segment_that_kafka_still_has(watched, suffix):
    """The sizes are unchanged, so only `verify --deep --heal` finds the damage."""
    watched.replica.append(3)
    data = watched.replica.log
    watched.replica.roll()
    await watched.commit()
    await watched.cycle(60_000)
    assert watched.pinned_logs == []
    (damaged,) = watched.segments
    replaced(watched.store, damaged.stem + suffix, DAMAGE[suffix])
    watched.tierer.recheck_range(damaged.part, 0, 3)
    async with asyncio.timeout(20):
        while watched.segments[0].stem == damaged.stem:
            await watched.cycle()
    await watched.cycle(60_000)
    assert (watched.archived_log, watched.pinned_logs, watched.failures) == (data, [], [])


@pytest.mark.parametrize("suffix", [*DAMAGE, None])
def test_follower_keeps_and_reports_the_last_good_copy(tmp_path, suffix):
    async def main():
        leader, follower = nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            node.replica.append(3)
            node.replica.roll()
            node.report_ends()
        await follower.start()
        await leader.start()
        await leader.stop()
        try:
            delete_first_segment(follower.replica)
            (segment,) = follower.segments
            if suffix is not None:
                replaced(follower.store, segment.stem + suffix, DAMAGE[suffix])
            await follower.cycle()
            is_pinned = file_names.log_file(0) in [path.name for path in follower.pinned_logs]
            assert is_pinned == (suffix is not None)
            assert any("the bucket's copy is damaged" in failure for failure in follower.failures) == is_pinned
        finally:
            await follower.stop()

    asyncio.run(main())


def test_segment_that_expires_during_the_check_is_not_taken_for_damage(tmp_path, caplog):
    async def main():
        leader, follower = nodes = create_fleet(tmp_path, 2)
        for node in nodes:
            node.replica.append(3)
            node.replica.roll()
            node.report_ends()
        await follower.start()
        await leader.start()
        await leader.stop()
        store = follower.store
        (segment,) = follower.segments

        def expire(operation, key):
            if key.startswith(segment.stem) and operation != "list":
                store.before = lambda operation, key: None
                head_key = follower.tierer.context.bucket.keys.head(segment.topic, segment.part.topic_id, 0)
                head, _ = HEAD.get(store, head_key)
                HEAD.put(store, head_key, replace(head, log_start=segment.next_base, entries=()))
                store.delete([info.key for info in store.list(segment.stem)])

        try:
            delete_first_segment(follower.replica)
            store.before = expire
            await follower.cycle()
            assert list(store.list(segment.stem)) == []
            assert "damaged" not in caplog.text
        finally:
            await follower.stop()

    asyncio.run(main())


def test_upload_whose_response_was_lost_is_not_taken_for_damage(tmp_path):
    def fail(operation, key):
        if key.endswith(".rsm-manifest"):
            raise RemoteUnavailable("the response was lost")

    async def main():
        former, leader = nodes = create_fleet(tmp_path, 2)
        await former.start()
        for node in nodes:
            node.replica.append(3)
            node.replica.roll()
            node.report_ends()
        working, former.store.after = former.store.after, fail
        await former.tierer.pipeline.run_once()
        await former.tierer.copy_command.copy(wait=False, timeout_ms=None, report=lambda _: None)
        await former.wait_for_upload_attempt()
        (row,) = former.tierer.context.catalog.segments(former.part, CopyState.COPY_STARTED)
        former.store.after = working
        former.report_ends(leader=2)
        for node in nodes:
            node.replica.elect()
            node.report_ends(leader=2)
        await former.harness.pin()
        await leader.start()
        await leader.stop()
        delete_first_segment(former.replica)
        assert [segment.stem for segment in former.segments] == [row.remote.stem]
        await former.cycle()
        await former.stop()
        assert (former.failures, former.pinned_logs) == ([], [])

    asyncio.run(main())


@with_watched_replica()
async def test_pins_that_block_each_other_are_each_checked_once(watched, monkeypatch):
    """Overlapping pins are released together. Here the second needs a check only after the first is confirmed."""
    watched.replica.append(3)
    watched.replica.roll()
    await watched.commit()
    await watched.cycle(60_000)
    (segment,) = watched.segments
    manager, checked = watched.tierer.pipeline.pin_manager, []
    spans = [(0, 3)]

    def find_fault(self, part, span, head):
        checked.append(span)
        assert len(checked) < 10
        spans[1:] = [(1, 2)]

    def list_copies(self, part=None):
        return [SimpleNamespace(view=SimpleNamespace(base=base, next_base=stop)) for base, stop in spans]

    monkeypatch.setattr(type(manager.release_check), "_find_fault", find_fault)
    monkeypatch.setattr(type(manager.pins), "sole_copies", list_copies)
    monkeypatch.setattr(type(manager.pins), "parts", [segment.part])
    await watched.tierer.pipeline.update_pins()
    assert checked == [(0, 3), (1, 2)]
