"""A recovery point in the node report never claims more than the bucket has."""

import os

from kit.harnesses.watched_replica import MAX_AGE_MS, fail_uploads, with_watched_replica
from tierd.base.ids import TopicPartition
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.format.node_reports import read_node
from tierd.remote.format.topic_files import read_topic


@with_watched_replica()
async def test_recovery_point_follows_the_archive_and_advances_while_idle(watched):
    await watched.cycle(5_000)
    empty_ms = watched.clock.now_ms()
    assert await watched.recovery_point_ms() == empty_ms
    watched.replica.append(5)
    await watched.commit(5_000)
    await watched.cycle(5_000)
    assert await watched.recovery_point_ms() == empty_ms
    await watched.stop()
    await watched.start()
    assert await watched.recovery_point_ms() == empty_ms
    await watched.cycle(MAX_AGE_MS)
    await watched.cycle(10 * MAX_AGE_MS)
    idle_ms = watched.clock.now_ms()
    assert await watched.recovery_point_ms() == idle_ms
    watched.cluster.in_sync = frozenset({2})
    watched.report_ends(leader=2)
    await watched.cycle(MAX_AGE_MS)
    assert await watched.recovery_point_ms() == idle_ms


@with_watched_replica()
async def test_recovery_point_ends_where_another_broker_last_confirmed_the_leader(watched):
    watched.replica.append(5)
    await watched.commit(5_000)
    await watched.cycle(5_000)
    confirmed_ms = watched.clock.now_ms()
    assert (await watched.recovery_point_ms() or 0) < confirmed_ms
    watched.cluster.confirm_led = lambda node: frozenset()
    await watched.cycle(MAX_AGE_MS)
    assert await watched.recovery_point_ms() == confirmed_ms
    watched.cluster.in_sync, watched.cluster.has_peers = frozenset({1}), True
    await watched.cycle(MAX_AGE_MS)
    assert await watched.recovery_point_ms() == confirmed_ms  # the other brokers may have added a partition
    watched.cluster.has_peers = False
    await watched.cycle(MAX_AGE_MS)
    assert await watched.recovery_point_ms() == watched.clock.now_ms()


@with_watched_replica(max_age_ms=HOUR_MS)
async def test_new_election_does_not_confirm_what_the_broker_reported_while_it_was_isolated(watched):
    watched.replica.append(5)
    await watched.commit(1000)
    await watched.cycle(HOUR_MS)
    await watched.cycle(1000)
    isolated_ms = await watched.recovery_point_ms()
    confirm_led, watched.cluster.confirm_led = watched.cluster.confirm_led, lambda node: frozenset()
    await watched.cycle(60_000)
    watched.replica.elect()
    watched.replica.append(2)  # another leader committed them meanwhile
    watched.replica.elect()
    watched.cluster.confirm_led = confirm_led
    await watched.commit(1000)
    assert (watched.spans, await watched.recovery_point_ms()) == ([(0, 5)], isolated_ms)
    await watched.copy(roll=True)
    assert await watched.recovery_point_ms() == watched.clock.now_ms()


@with_watched_replica()
async def test_recovery_point_stops_while_the_directory_is_unreadable(watched, monkeypatch):
    watched.replica.append(2)
    await watched.commit(MAX_AGE_MS)
    await watched.cycle(1000)
    written_ms = watched.clock.now_ms()
    watched.replica.append(5)
    watched.report_ends()
    watched.store.before = fail_uploads
    real, prefix = os.stat, str(watched.replica.directory)

    def stat(path, *args, **kwargs):
        if str(path).startswith(prefix):
            raise PermissionError(13, "Permission denied", str(path))
        return real(path, *args, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stat)
        for _ in range(3):
            watched.clock.advance(MAX_AGE_MS)
            await watched.tierer.pipeline.run_once()
        point_ms = await watched.recovery_point_ms()
    assert watched.spans == [(0, 2)]
    assert point_ms - written_ms <= 0


@with_watched_replica(max_age_ms=HOUR_MS)
async def test_forward_clock_step_does_not_advance_the_recovery_point(watched):
    await watched.cycle(1000)
    watched.clock.advance(1000)
    written_ms = watched.clock.now_ms()
    watched.replica.append(5)
    await watched.commit()
    real = watched.clock.now_ms
    watched.clock.now_ms = lambda: real() + 600_000
    await watched.cycle(1000)
    assert watched.spans == []
    assert await watched.recovery_point_ms() - written_ms < 0


@with_watched_replica(max_age_ms=4_000)
async def test_upload_is_reported_within_a_short_age_limit(watched):
    watched.replica.append(5)
    await watched.commit()
    await watched.tierer.reporter.write()
    await watched.cycle(4_000)
    await watched.tierer.reporter.write_if_due()
    report = read_node(watched.store, watched.harness.bucket.keys, watched.node)
    assert (watched.spans, report.written_ms) == ([(0, 5)], watched.clock.now_ms())


@with_watched_replica()
async def test_recovery_point_passes_the_addition_of_a_partition_only_with_the_topic_file(watched):
    await watched.cycle(1000)
    before_ms = await watched.recovery_point_ms()
    watched.cluster.lead(TopicPartition("orders", 1), 5, node=2)
    watched.clock.advance(1000)
    await watched.tierer.pipeline.tail([watched.part])
    assert await watched.recovery_point_ms() == before_ms
    await watched.tierer.pipeline.run_once()
    assert await watched.recovery_point_ms() == before_ms + 1000
    assert read_topic(watched.store, watched.harness.bucket.keys, "orders", watched.part.topic_id).partitions == 2


@with_watched_replica()
async def test_report_names_a_new_topic_of_another_broker_until_a_snapshot_must_have_it(watched):
    async def list_new_topics(after_ms):
        await watched.cycle(after_ms)
        await watched.tierer.reporter.write()
        return read_node(watched.store, watched.harness.bucket.keys, watched.node).new_topics

    watched.replica.append(1)
    await watched.commit(MAX_AGE_MS)
    assert await list_new_topics(MAX_AGE_MS) == ()
    watched.cluster.lead(TopicPartition("credits", 0), 5, node=2)
    assert await list_new_topics(1000) == ("credits",)
    assert await list_new_topics(HOUR_MS) == ()


@with_watched_replica()
async def test_report_says_what_holds_the_recovery_point_back(watched):
    async def list_reasons():
        await watched.tierer.reporter.write()
        return [wait.reason for wait in read_node(watched.store, watched.harness.bucket.keys, watched.node).waits]

    await watched.cycle(5_000)
    assert await list_reasons() == ["next report"]
    watched.replica.append(5)
    await watched.commit(5_000)
    await watched.cycle(5_000)
    assert await list_reasons() == ["active"]
    watched.cluster.confirm_led = lambda node: frozenset()
    await watched.cycle(MAX_AGE_MS)
    assert await list_reasons() == ["source"]
