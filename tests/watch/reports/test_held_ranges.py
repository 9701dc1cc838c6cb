"""A range that the bucket lacks is attributed to the node whose pins hold it."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, start_node
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.reader.inventory.bucket_inventory import HolderIndex
from tierd.remote.format.node_reports import STALE_AFTER_MS, put_node
from tierd.remote.format.views import HoldState
from tierd.watch.reports import node_reporter

NAME = TopicPartition("orders", 0)


def test_gap_names_the_node_that_holds_it_until_it_is_filled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        store = MemoryStore(SystemClock())
        leader = await start_node(tmp_path, store, 1, NAME, (0, 4, 4))
        holder = await start_node(tmp_path, store, 2, NAME, (0, 4, 8, 8))
        try:
            await leader.run_cycle()
            await holder.pin()
            await holder.pin()
            (part,) = holder.tierer.pipeline.broker.replicas
            assert holder.tierer.reporter.build_report().held_ranges == ()  # Kafka has them too
            shutil.rmtree(tmp_path / "data-2" / str(NAME))
            await holder.pin()
            write_partition(tmp_path / "data-1", str(NAME), (10, 12, 12))
            leader.tierer.pipeline.poller.cluster.lead(NAME, 12)
            await leader.run_cycle()
            assert [(row.start, row.stop, row.held_by) for row in await leader.tierer.gaps.list_gaps()] == [(4, 10, ())]

            put_node(store, KEYS, report := holder.tierer.reporter.build_report())
            (row,) = await leader.tierer.gaps.list_gaps()
            (found,) = row.held_by
            assert (found.node, found.start, found.stop, found.state, found.stale) == (2, 4, 8, HoldState.STABLE, False)
            topics = await asyncio.to_thread(holder.inventory.scan)
            assert topics[part.topic_id].partitions[0].remote.holders == (found,)
            for node in (leader, holder):
                (accepted,) = await node.tierer.gaps.accept("orders", 0, None, None, who="a", why="b", dry=True)
                assert accepted.held_by == (found,)

            later = HolderIndex([report], report.written_ms + STALE_AFTER_MS + 1)
            assert later.find(part, 4, 10) == (replace(found, stale=True),)
            with monkeypatch.context() as patch:
                patch.setattr(node_reporter, "MAX_HELD_RANGES", 0)
                truncated = HolderIndex([holder.tierer.reporter.build_report()], report.written_ms)
            assert [item.state for item in truncated.find(part, 4, 10)] == [HoldState.UNLISTED]

            await holder.tierer.pipeline.gap_filler.fill_now()
            await asyncio.to_thread(holder.inventory.scan)
            assert holder.tierer.reporter.build_report().held_ranges == ()
            assert [(row.start, row.stop, row.held_by) for row in await holder.tierer.gaps.list_gaps()] == [(8, 10, ())]
        finally:
            await leader.close()
            await holder.close()

    asyncio.run(run())
