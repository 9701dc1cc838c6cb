"""Opens and closes the lanes of one broker, and moves partitions between them, as `lane_policy` decides.

A partition moves by leaving its session, so it passes the continuity check before it uses another connection.
"""

import asyncio
import logging
from itertools import count, cycle
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.kafka_client.source_cluster import RequestFailed, SourceCluster
from tierd.mirror.broker_fetcher import BrokerFetcher
from tierd.mirror.fetch_limits import FetchLimits
from tierd.mirror.lane_policy import LaneLoad, count_needed_lanes, measure_bound_rate, plan_moves, should_open_lane
from tierd.mirror.partition import MirroredPartition

log = logging.getLogger(__name__)

_STEP_MS = 270
"""A step opens at most one connection. The smallest brokers of Amazon MSK accept four per second."""
_USAGE_WINDOW_MS = 10_000
_FAILURE_BACKOFF_MS = 60_000
_RETURNED_LANES = 2
"""These are closed after a failure, because the broker may limit connections, and queries need some too."""
_MOVE_TIMEOUT_MS = 10_000


class _Move(NamedTuple):
    lane: int
    started_ms: int
    failures: int
    """Those of the partition before the move."""


class FetchLanes:
    """The fetchers of one broker. That of lane 0 is permanent. Event loop thread only."""

    def __init__(
        self, broker_id: int, client: SourceCluster, limits: FetchLimits, logs: MirroredLogs, clock: Clock
    ) -> None:
        self._broker_id = broker_id
        self._client, self._limits, self._logs, self._clock = client, limits, logs, clock
        self._fetchers = {0: self._create_fetcher(0)}
        self._lane_numbers = count(1)
        self._moves: dict[MirroredPartition, _Move] = {}
        self._single_bytes_per_ms = 0.0
        self._opened_ms = self._backoff_until_ms = self._window_start_ms = clock.monotonic_ms()

    def choose_fetcher(self, partition: MirroredPartition) -> BrokerFetcher:
        """Return the fetcher to which *partition* must be added now."""
        move = self._moves.pop(partition, None)
        if move is not None and move.lane in self._fetchers:
            return self._fetchers[move.lane]
        if not partition.is_behind:
            return self._fetchers[0]
        return min(self._fetchers.values(), key=lambda fetcher: len(fetcher.behind))

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._fetchers[0].run())
            while True:
                if len(self._fetchers) == 1:
                    self._moves.clear()
                    await self._fetchers[0].is_connection_bound.wait()
                next_step_ms = self._clock.monotonic_ms() + _STEP_MS
                await self._step(tasks)
                await asyncio.sleep((next_step_ms - self._clock.monotonic_ms()) / 1000)

    async def _step(self, tasks: asyncio.TaskGroup) -> None:
        now_ms = self._clock.monotonic_ms()
        self._handle_failures(now_ms)
        if now_ms - self._window_start_ms >= _USAGE_WINDOW_MS:
            transfer_ms = sum(fetcher.transfer_ms for fetcher in self._fetchers.values())
            self._close_lanes(keep=count_needed_lanes(transfer_ms, now_ms - self._window_start_ms))
            self._start_usage_window()
        loads = [LaneLoad(len(behind), self._fetchers[lane].timing) for lane, behind in self._list_behind().items()]
        if (bytes_per_ms := measure_bound_rate(loads)) is None:
            return
        if len(loads) == 1:
            self._single_bytes_per_ms = bytes_per_ms
        may_open = now_ms >= self._backoff_until_ms and self._limits.allows_another_lane
        if may_open and should_open_lane(loads, self._single_bytes_per_ms, now_ms - self._opened_ms):
            await self._open_lane(tasks)
        self._balance()

    def _create_fetcher(self, lane: int) -> BrokerFetcher:
        return BrokerFetcher(self._broker_id, self._client, self._limits, self._logs, self._clock, lane=lane)

    async def _open_lane(self, tasks: asyncio.TaskGroup) -> None:
        """Open another fetch connection, and start its fetcher.

        No partition moves before the broker has accepted the connection.
        """
        lane = next(self._lane_numbers)
        self._limits.extra_lanes += 1
        try:
            await self._client.open_lane(self._broker_id, lane)
        except RequestFailed as error:
            log.info("cannot open another fetch connection, so catching up takes longer: %s", error)
            self._back_off()
            await self._disconnect(lane)
            return
        self._fetchers[lane] = self._create_fetcher(lane)
        tasks.create_task(self._run_lane(self._fetchers[lane]))
        self._opened_ms = self._clock.monotonic_ms()
        self._start_usage_window()

    async def _run_lane(self, fetcher: BrokerFetcher) -> None:
        await fetcher.run()
        await self._disconnect(fetcher.lane)

    async def _disconnect(self, lane: int) -> None:
        await self._client.close_lane(self._broker_id, lane)
        self._limits.extra_lanes -= 1

    def _start_usage_window(self) -> None:
        self._window_start_ms = self._clock.monotonic_ms()
        for fetcher in self._fetchers.values():
            fetcher.transfer_ms = 0

    def _handle_failures(self, now_ms: int) -> None:
        """Close the lanes that have failed, and forget the moves that have."""
        failed_lanes = [lane for lane, fetcher in self._fetchers.items() if fetcher.has_failed]
        failed_moves = {partition for partition, move in self._moves.items() if partition.failures > move.failures}
        self._moves = {
            partition: move
            for partition, move in self._moves.items()
            if partition not in failed_moves and now_ms - move.started_ms < _MOVE_TIMEOUT_MS
        }
        for lane in failed_lanes:
            if lane != 0:
                self._fetchers.pop(lane).stop()
        if failed_lanes or failed_moves:
            self._back_off()

    def _back_off(self) -> None:
        self._backoff_until_ms = self._clock.monotonic_ms() + _FAILURE_BACKOFF_MS
        self._close_lanes(keep=max(len(self._fetchers) - _RETURNED_LANES, 1))

    def _close_lanes(self, *, keep: int) -> None:
        """Close the newest lanes, and deal their partitions out to the others."""
        lanes = list(self._fetchers)
        targets = cycle(lanes[:keep])
        for lane in lanes[keep:]:
            fetcher = self._fetchers.pop(lane)
            for partition in fetcher.list_partitions():
                self._note_move(partition, next(targets))
            fetcher.stop()

    def _list_behind(self) -> dict[int, list[MirroredPartition]]:
        """Return each lane's partitions that are behind. Those that are still moving to it come last."""
        behind = {
            lane: [assignment.partition for assignment in fetcher.behind if assignment.partition not in self._moves]
            for lane, fetcher in self._fetchers.items()
        }
        for partition, move in self._moves.items():
            if move.lane in behind and partition.is_behind:
                behind[move.lane].append(partition)
        return behind

    def _balance(self) -> None:
        behind = self._list_behind()
        for source, target in plan_moves({lane: len(partitions) for lane, partitions in behind.items()}):
            partition = behind[source].pop()
            self._fetchers[source].release(partition)
            self._note_move(partition, target)

    def _note_move(self, partition: MirroredPartition, lane: int) -> None:
        self._moves[partition] = _Move(lane, self._clock.monotonic_ms(), partition.failures)
