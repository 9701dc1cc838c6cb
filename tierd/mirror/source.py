"""The mirror's view of the source cluster: its metadata, and the fetch loops of each broker that is in use."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from tierd.base.backoff import Backoff
from tierd.base.errors import StartRefused, TierdError
from tierd.base.grace_period import GracePeriod
from tierd.base.instant import Instant
from tierd.broker.broker import Broker
from tierd.kafka_client.source_cluster import (
    ClusterMetadata,
    RequestFailed,
    SourceCluster,
    TopicMetadata,
    UnsupportedRequest,
)
from tierd.mirror.broker_census import BrokerCensus
from tierd.mirror.fetch_lanes import FetchLanes
from tierd.mirror.fetch_limits import FetchLimits
from tierd.mirror.leader_queries import LeaderQueries
from tierd.mirror.partition import NotFetchable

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
