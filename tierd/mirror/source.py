"""The mirror's view of the source cluster: its metadata, and the fetch loops of each broker that is in use."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count, cycle
from typing import NamedTuple

from tierd.base.clock import Clock, Instant
from tierd.base.errors import StartRefused, TierdError
from tierd.base.retry import Backoff, GracePeriod
from tierd.broker.broker import Broker
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.kafka_client.source_cluster import (
    ClusterMetadata,
    RequestFailed,
    SourceCluster,
    TopicMetadata,
    UnsupportedRequest,
)
from tierd.mirror.broker_fetcher import BrokerFetcher
from tierd.mirror.compared_logs import LeaderQueries
from tierd.mirror.fetch_limits import (
    FetchLimits,
    LaneLoad,
    count_needed_lanes,
    measure_bound_rate,
    plan_moves,
    should_open_lane,
)
from tierd.mirror.partition import MirroredPartition, NotFetchable

log = logging.getLogger(__name__)

BACKOFF = Backoff(100, 10_000)
_MIN_REFRESH_INTERVAL_S = 0.25
_LOG_INTERVAL_MS = 60_000
_MAX_LOGGED = 20
_LISTING_ATTEMPTS = 3
"""One finds a stale broker, the next gets the current brokers from another, and the last confirms those."""
_MAX_FIRST_CHECK_MS = 10_000
"""If the bucket delays the first fetch for longer, the source may have deleted records since archiving began."""
_PROVISIONAL_CLUSTER_ID = "redpanda.initializing"
"""Every new Redpanda cluster reports this until it has chosen its id."""


class Source:
    """What the partitions share: the metadata, the limits, and each broker's lanes and queries."""

    def __init__(
        self, broker: Broker, client: SourceCluster, check_cluster: Callable[[ClusterMetadata], Awaitable[bool]]
    ) -> None:
        self._broker, self._client, self._check_cluster = broker, client, check_cluster
        self._clock = broker.partitions.clock
        self.tasks = asyncio.TaskGroup()
        """All tasks of the mirror. `Mirror.run` enters it."""
        self.limits = FetchLimits(
            self._clock, lambda: broker.settings.mirror.bytes_per_second, broker.components.disk_throttle
        )
        self.metadata: ClusterMetadata | None = None
        """The last metadata of the accepted cluster."""
        self.listed_at: Instant | None = None
        """A time at which `metadata` was not out of date. None if the brokers have not confirmed it."""
        self.doubt: str | None = None
        """Why `metadata` may be out of date, once that has lasted for longer than a broker's failure explains."""
        self._unconfirmed = GracePeriod(self._clock)
        self.is_first_contact = False
        """Whether no earlier run has seen the source, and this one did not have to wait for the bucket afterwards."""
        self._first_response_ms: int | None = None
        self.error: str | None = None
        self.failing_since_ms: int | None = None
        self._failing = GracePeriod(self._clock)
        self._logged_error: str | None = None
        self.is_refused = False
        self._census = BrokerCensus(client, self.tasks)
        self._lanes: dict[int, FetchLanes] = {}
        self._leaders: dict[int, LeaderQueries] = {}
        self._logged_ms: dict[str, int] = {}
        self._is_wanted = asyncio.Event()
        self._refreshed = asyncio.Event()
        """Set when the next refresh that starts has ended."""

    def get_lanes(self, broker_id: int) -> FetchLanes:
        if broker_id not in self._lanes:
            logs = self._broker.components.mirrored_logs
            lanes = self._lanes[broker_id] = FetchLanes(broker_id, self._client, self.limits, logs, self._clock)
            self.tasks.create_task(lanes.run())
        return self._lanes[broker_id]

    @property
    def is_confirmed(self) -> bool:
        """Whether the brokers have confirmed the last metadata."""
        return self.error is None and not self._unconfirmed.is_started

    @property
    def is_reconnecting(self) -> bool:
        """Whether a restart of the source explains `error`. It does not if the source has never responded."""
        return self._failing.is_running and self.metadata is not None and not self.is_refused

    def get_leader(self, broker_id: int | None) -> LeaderQueries:
        if broker_id is None:
            raise NotFetchable("the partition has no leader in the source")
        if broker_id not in self._leaders:
            self._leaders[broker_id] = LeaderQueries(broker_id, self._client, self.limits, self.tasks)
        return self._leaders[broker_id]

    def should_log(self, reason: str) -> bool:
        """Return whether to log a partition's failure. Thousands may share a cause, so each is logged once a minute."""
        now_ms = self._clock.monotonic_ms()
        self._logged_ms = {text: ms for text, ms in self._logged_ms.items() if now_ms - ms < _LOG_INTERVAL_MS}
        if self.error is not None or reason in self._logged_ms or len(self._logged_ms) >= _MAX_LOGGED:
            return False
        self._logged_ms[reason] = now_ms
        return True

    async def refresh(self) -> None:
        """Wait for metadata that is requested after this call. Raise NotFetchable if the source fails or is refused."""
        self._is_wanted.set()
        await self._refreshed.wait()
        if self.error is not None:
            raise NotFetchable(self.error)

    async def poll(self, on_refresh: Callable[[], Awaitable[None]]) -> None:
        """Refresh the metadata until cancelled. *on_refresh* is awaited after each attempt."""
        failures = 0
        while True:
            refreshed, self._refreshed = self._refreshed, asyncio.Event()
            self._is_wanted.clear()
            try:
                await self._update_metadata()
            except (TierdError, OSError) as error:
                failures += 1
                self._record_failure(error)
            else:
                failures = 0
                self._record_success()
            await on_refresh()
            refreshed.set()
            if failures:
                await asyncio.sleep(BACKOFF.delay_ms(failures) / 1000)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(self._broker.settings.mirror.refresh_ms / 1000):
                    await asyncio.sleep(_MIN_REFRESH_INTERVAL_S)
                    await self._is_wanted.wait()

    def _record_failure(self, error: Exception) -> None:
        self._unconfirmed.reset()
        self.doubt = None
        self.is_refused |= isinstance(error, StartRefused | UnsupportedRequest)
        self.error = str(error)
        self.failing_since_ms = self.failing_since_ms or self._clock.now_ms()
        self._failing.start()
        if not self.is_reconnecting and self.error != self._logged_error:
            log.warning("cannot fetch from the source: %s", error)
            self._logged_error = self.error

    def _record_success(self) -> None:
        if self.error is not None:
            log.info("the source is reachable again")
        self.error = self._logged_error = self.failing_since_ms = None
        self._failing.reset()

    async def _update_metadata(self) -> None:
        """The census precedes the listing, because a stale broker may rejoin the cluster between the two."""
        disagreement = None
        for _ in range(_LISTING_ATTEMPTS):
            requested_at = Instant.now(self._clock)
            previous = self.metadata
            if previous is not None:
                disagreement = await self._census.find_disagreement(previous)
            if disagreement is not None:
                self._client.avoid_metadata_servers(disagreement.unresponsive)
            metadata = await self._fetch_metadata()
            if previous is None or metadata.brokers.keys() != previous.brokers.keys():
                continue
            if disagreement is None:
                self.listed_at = requested_at
                self._unconfirmed.reset()
                self.doubt = None
                return
            if not disagreement.differing:
                break
            self._client.switch_metadata_server()
        self._note_unconfirmed(str(disagreement or "the list of brokers keeps changing"))

    def _note_unconfirmed(self, reason: str) -> None:
        self._unconfirmed.start()
        if not self._unconfirmed.is_over:
            return
        self.doubt = (
            f"the source's metadata may be out of date: {reason}; check that all brokers are reachable, and connected "
            "to the controller"
        )
        if self.should_log(self.doubt):
            log.warning("the recovery points do not advance, because %s", self.doubt)

    async def _fetch_metadata(self) -> ClusterMetadata:
        metadata = await self._client.fetch_metadata()
        if metadata.cluster_id == _PROVISIONAL_CLUSTER_ID:
            raise RequestFailed("the source is still initializing, and has no cluster id yet")
        if self.metadata is None or metadata.cluster_id != self.metadata.cluster_id:
            self.is_refused = self.metadata is not None
            if metadata.cluster_id is None:
                raise RequestFailed("the source reports no cluster id, which a mirror needs to verify its identity")
            if self._first_response_ms is None:
                self._first_response_ms = self._clock.monotonic_ms()
            is_first = await self._check_cluster(metadata)
            is_delayed = self._clock.monotonic_ms() - self._first_response_ms > _MAX_FIRST_CHECK_MS
            self.is_first_contact |= is_first and not is_delayed
        self.metadata = metadata
        self.listed_at = None
        self.is_refused = False
        self.limits.brokers = max(len(metadata.brokers), 1)
        return metadata

    async def describe_on_each_broker(self, topic: str) -> list[TopicMetadata | None]:
        """One broker's metadata may be out of date. None stands for a broker that has not responded."""
        metadata = self.metadata
        assert metadata is not None

        async def describe(broker_id: int) -> TopicMetadata | None:
            with suppress(RequestFailed):
                found = await self._client.fetch_topics(broker_id, [topic])
                return found.topics.get(topic) if found.cluster_id == metadata.cluster_id else None
            return None

        return await asyncio.gather(*map(describe, metadata.brokers))


# --- Finds out whether the source's brokers agree on who belongs to the cluster.
# A broker that is cut off from the controller keeps answering with old topics and leaders. The controller fences it
# before it moves its partitions, and the other brokers then no longer list it. Any number of brokers can be cut off
# together, so all must respond. A dead broker prevents that only until it is fenced.
_TIMEOUT_S = 5


class Disagreement(NamedTuple):
    unresponsive: set[int]
    differing: set[int]
    """The brokers that list other members."""

    def __str__(self) -> str:
        if self.differing:
            return f"broker {min(self.differing)} lists other brokers"
        return f"broker {min(self.unresponsive)} is listed, but does not respond"


class BrokerCensus:
    """Event loop thread only. Calls must not overlap."""

    def __init__(self, client: SourceCluster, tasks: asyncio.TaskGroup) -> None:
        self._client = client
        self._tasks = tasks
        self._pending: set[int] = set()
        """The brokers that have yet to respond. They are not asked again, so that they delay only one call."""

    async def find_disagreement(self, metadata: ClusterMetadata) -> Disagreement | None:
        """Return None if every broker of *metadata* lists the same brokers."""
        members = set(metadata.brokers)
        if len(members) == 1:
            return None
        queries = {member: self._tasks.create_task(self._list_members(member)) for member in members - self._pending}
        if queries:
            await asyncio.wait(queries.values(), timeout=_TIMEOUT_S)
        responses = {member: query.result() for member, query in queries.items() if query.done()}
        unresponsive = {member for member in members if responses.get(member) is None}
        differing = {member for member in members - unresponsive if responses[member] != members}
        return Disagreement(unresponsive, differing) if unresponsive or differing else None

    async def _list_members(self, broker_id: int) -> set[int] | None:
        self._pending.add(broker_id)
        try:
            metadata = await self._client.fetch_topics(broker_id, ())
        except RequestFailed:
            return None
        finally:
            self._pending.discard(broker_id)
        return set(metadata.brokers)


# --- Opens and closes the lanes of one broker, and moves partitions between them, as `fetch_limits.py` decides.
# A partition moves by leaving its session, so it passes the continuity check before it uses another connection.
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
