"""The leader and a gap filler upload the same offsets with different segment boundaries."""

import asyncio

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, start_node
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.remote.format.heads import read_head
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.watch.commands.copy_command import WatchCopy

NAME = TopicPartition("orders", 0)
COMPLETE = [(0, 4), (4, 6), (6, 8), (8, 12)]


class Race:
    """The head lists a gap filler's segment [4, 6). The leader does not know that, and has [4, 8) and [8, 12) to
    upload. The first of these loses the overlap, which leaves [6, 8) missing."""

    async def start(self, root):
        self.store = MemoryStore(SystemClock())
        self.leader = await start_node(root, self.store, 1, NAME, (0, 4, 4))
        self.follower = await start_node(root, self.store, 2, NAME, (0, 4, 6, 6))
        await self.leader.run_cycle()
        await self.follower.pin()
        await self.follower.pin()
        pipeline = self.follower.tierer.pipeline
        (self.part,) = pipeline.broker.replicas
        self.filler = pipeline.gap_filler.filler(NAME, self.part)
        self.filler.fill(pipeline.pin_manager.pins.segments(self.part), beyond_end=True)
        write_partition(root / "data-1", str(NAME), (0, 4, 8, 12, 12))
        self.leader.tierer.pipeline.poller.cluster.lead(NAME, 12)

    def spans_in_head(self):
        stored = read_head(self.store, KEYS, NAME.topic, self.part.topic_id, NAME.partition)
        return [(entry.base, entry.next_base) for entry in stored.head.entries]

    async def copy(self):
        return await WatchCopy(self.leader.tierer).run(wait=True, roll=False, timeout_ms=None, report=lambda _: None)


@pytest.fixture
def run_race(tmp_path):
    async def run(scenario):
        race = Race()
        await race.start(tmp_path)
        try:
            await scenario(race)
        finally:
            await race.leader.close()
            await race.follower.close()

    return lambda scenario: asyncio.run(run(scenario))


def test_leader_fills_the_rest_of_a_superseded_segment_from_its_pins(run_race):
    async def scenario(race):
        for _ in range(3):
            await race.leader.run_cycle()
        assert race.spans_in_head() == COMPLETE
        assert list(race.leader.records(race.part)) == list(range(12))

    run_race(scenario)


def test_copy_waits_until_the_head_lists_every_offset(run_race):
    async def scenario(race):
        assert (await race.copy()).outcome is CommandOutcome.DONE
        assert race.spans_in_head() == COMPLETE
        assert (await race.copy()).outcome is CommandOutcome.DONE
        assert race.spans_in_head() == COMPLETE

    run_race(scenario)


@pytest.mark.parametrize("is_acquired_again", [True, False])
def test_copy_fails_if_the_leader_cannot_write_the_head(run_race, monkeypatch, is_acquired_again):
    async def scenario(race):
        publisher, leadership = race.leader.tierer.publisher, race.leader.tierer.leadership
        flush = publisher.flush

        async def acquire_nothing(**_):
            leadership.release_lost()

        async def flush_after_another_writer():
            race.filler.record(())
            race.leader.tierer.context.catalog.mark_head_dirty(race.part)
            if not is_acquired_again:
                monkeypatch.setattr(type(leadership), "acquire_led", staticmethod(acquire_nothing))
            return await flush()

        monkeypatch.setattr(publisher, "flush", flush_after_another_writer)
        result = await race.copy()
        assert result.outcome is CommandOutcome.PINNED
        assert result.detail == "orders-0: another instance has written the partition's head; try again"

    run_race(scenario)
