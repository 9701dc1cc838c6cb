"""A confirmed pin is kept if the archive has other records at its offsets, even if the replica has not truncated."""

import asyncio
import os
import shutil

import pytest

from kit.builders.kafka_log_dirs import remove_segment
from kit.harnesses.truncation import archive, list_open_notices, lose_disk, read_topics, values
from kit.harnesses.watch_findings import expire, lead, write
from kit.harnesses.watched_replica import create_fleet
from tierd.storage.format import file_names
from tierd.watch.commands.copy_command import vouch_for_pins


async def miss_election(root, *, is_closed, new_records=6):
    """Return two stopped nodes. The second has pinned offsets 0 to 3, at which the first has archived other records."""
    leader, former = create_fleet(root, 2)
    former.replica.append(4)
    if is_closed:
        former.replica.roll()
    former.report_ends()
    await former.start()
    await former.stop()
    former.cluster.in_sync = frozenset({1})
    lose_disk(leader)
    await leader.start()
    await archive(leader, new_records)
    await leader.stop()
    return leader, former


def list_stranded(node):
    return [(found.start, found.stop) for found in node.tierer.pin_manager.pins.stranded()]


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [True, False])
@pytest.mark.parametrize(("is_replica_gone", "new_records"), [(True, 6), (False, 6), (False, 2)])
def test_pins_that_the_archive_contradicts_are_stranded(tmp_path, is_closed, is_replica_gone, new_records):
    async def main():
        _, former = await miss_election(tmp_path, is_closed=is_closed, new_records=new_records)
        if is_replica_gone:
            shutil.rmtree(former.replica.directory)
        await former.start()
        await former.cycle()
        assert list_stranded(former) == [(0, 4)]
        assert any("offsets 0 to 3 are kept in" in failure for failure in former.failures)
        await former.stop()
        if not is_replica_gone:  # the broker returns, and truncates the file in place
            os.truncate(former.replica.directory / file_names.log_file(0), 0)
            lose_disk(former)
        await former.start()
        await former.cycle()
        await vouch_for_pins(former.tierer.pipeline, "orders", is_dry_run=False)
        await former.cycle()
        await former.cycle()
        await former.stop()
        assert read_topics(former) == (values(0, new_records, 1), [values(0, 4)])
        assert (len(list_open_notices(former)), former.pinned_logs) == (1, [])

    asyncio.run(main())


def test_vouched_pins_that_overlap_after_a_cleaning_are_uploaded(tmp_path):
    async def main():
        (node,) = create_fleet(tmp_path, 1)
        replica = node.replica
        write(replica, 2)
        await node.start()
        await node.commit()
        await node.cycle()
        write(replica, 2)
        node.report_ends()
        for _ in range(2):
            await node.harness.pin()
        await node.stop()
        replica.elect()
        write(replica, 2)
        merged = b"".join((replica.directory / file_names.log_file(base)).read_bytes() for base in (0, 2, 4))
        for base in (0, 2, 4):
            remove_segment(replica.directory, base)
        (replica.directory / file_names.log_file(0)).write_bytes(merged)
        (replica.directory / file_names.index_file(0)).touch()
        replica.bases = [0, 6]
        write(replica, 2)
        node.report_ends()
        without_bucket = node.create_harness()
        for _ in range(2):
            await without_bucket.pin()
        await without_bucket.close()
        lose_disk(node)
        await node.start()
        await node.cycle(60_000)
        await vouch_for_pins(node.tierer.pipeline, "orders", is_dry_run=False)
        for _ in range(3):
            await node.cycle(60_000)
        await node.stop()
        assert [*values(0, 4), *values(4, 8, 1)] in read_topics(node)[1]

    asyncio.run(main())


def test_stranded_pins_are_released_if_another_election_brings_their_records_back(tmp_path):
    async def main():
        _, former = await miss_election(tmp_path, is_closed=True)
        await former.start()
        assert list_stranded(former) == [(0, 4)]
        former.replica.epochs.append((2, 4))
        (former.replica.directory / file_names.LEADER_EPOCH_CHECKPOINT).write_text("0\n2\n0 0\n2 4\n")
        former.cluster.in_sync = frozenset({2})
        former.report_ends(leader=2)
        for _ in range(2):
            await former.cycle(300_000)
        await former.stop()
        assert read_topics(former) == (values(0, 4), [values(0, 6, 1)])
        assert (former.failures, former.pinned_logs) == ([], [])

    asyncio.run(main())


@pytest.mark.slow
def test_pin_is_released_if_the_topic_and_a_displaced_topic_each_have_a_part(tmp_path):
    async def main():
        leader, former = create_fleet(tmp_path, 2)
        for _ in range(2):
            former.replica.append(2)
        former.report_ends()
        await former.start()
        await former.stop()
        former.cluster.in_sync = frozenset({1})
        leader.report_ends()
        await leader.start()
        for _ in range(2):
            leader.replica.append(2)
            await leader.commit()
            await leader.copy(roll=True)
        leader.replica.elect(truncate_to=2)
        await archive(leader, 3)
        await leader.stop()
        await former.start()
        await former.cycle()
        await former.stop()
        assert read_topics(former) == (values(0, 2) + values(2, 5, 1), [values(2, 4)])
        assert (list_stranded(former), former.failures) == ([], [])

    asyncio.run(main())


def test_active_pin_is_stranded_if_only_its_last_records_are_in_the_archive(tmp_path):
    async def main():
        leader, follower = create_fleet(tmp_path, 2)
        await leader.start()
        await archive(leader, 2)
        await leader.stop()
        lose_disk(leader)
        lose_disk(follower)
        write(leader.replica, 2, 2)
        expire(leader.replica, 2)
        follower.replica.append(4)
        lead(leader)
        for node in (follower, leader, follower):
            await node.start()
            await node.cycle()
            await node.stop()
        assert read_topics(leader) == (values(0, 2) + values(2, 4, 1), [])
        assert list_stranded(follower) == [(0, 4)]

    asyncio.run(main())
