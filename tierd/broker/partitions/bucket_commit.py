"""Group commit to the bucket: requests wait here, and one confirmed cut of the write-ahead log completes all of them.

This is the acknowledgment for `tierd.acks.durability=bucket`; `tiering/wal/writer.py` explains the steps before it. A
request succeeds only when the log's `confirmed_end` has reached its records, and the high watermark of such a topic
stops there too. `confirmed_end` must never pass an offset that the next owner of the bucket would not find. It
therefore rises only in `on_confirmed`, and only under these conditions:

- The partition was noted when the cut was taken, which made that cut include a claim check. A request that arrives
  during the upload waits for the next cut.
- It rises no further than the cut has logged the partition. A backlog or a read error can leave that below the log end.
- The store has conditional writes. Without them, two runs could claim the same epoch, and the check would prove
  nothing.

A produce request with acks=all ends in one of these ways. After an error other than the first, its batch may be in the
local log and may still reach the bucket.

    Situation                                      Response
    The claim is pending, or the partition has     NOT_ENOUGH_REPLICAS, before the append (`find_outage`)
    already waited for `STALLED_MS`
    A cut confirms the batch                       Success
    No cut confirms it in time                     REQUEST_TIMED_OUT
    The run is fenced, or the log fails or goes    KAFKA_STORAGE_ERROR
    offline
    The topic is deleted                           UNKNOWN_TOPIC_OR_PARTITION

See also "Durability" in storage/ENGINE.md.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.ports import ApiError, CutDemands, CutListener, RemoteTier, is_fenced
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.views import ClaimState

STALLED_MS = 10_000
"""A partition that has waited for the bucket this long refuses acks=all, so that retries do not fill its log."""
_POLL_S = 1.0
"""Waiting requests check for failures at this interval."""


class CutSource(Protocol):
    """The `WalCutter`."""

    def request_cut(self) -> None: ...

    def is_behind(self, part: PartitionId) -> bool: ...


class _CutOffsets(NamedTuple):
    """The offsets of a log at the instant of a cut."""

    log_end: int
    last_stable: int


class BucketCommitter(CutListener):
    """Requests cuts for `tierd.acks.durability=bucket`, and advances the logs' confirmed offsets.

    Its state is per partition, so it does not grow with the number of requests. Event loop thread only.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        tier: RemoteTier,
        cuts: CutSource,
        *,
        interval_ms: int,
        committed: Callable[[Partition], None],
    ) -> None:
        """Requested cuts are at least *interval_ms* apart. *committed* is called when a confirmed offset has risen."""
        self._partitions = partitions
        self._clock = partitions.clock
        self._tier = tier
        self._cuts = cuts
        self._interval_ms = interval_ms
        self._committed = committed
        self._wanted_ends: dict[Partition, int] = {}
        """The offset up to which each waiting partition is to be confirmed."""
        self._required_ends: dict[Partition, int] = {}
        """The wanted offsets that the next cut must not leave out as a backlog."""
        self._waiting_since_ms: dict[Partition, int] = {}
        """When each waiting partition began to wait, or was last confirmed up to the end of a cut."""
        self._offsets_at_cut: dict[Partition, _CutOffsets] = {}
        """The partitions that the cut in progress may confirm."""
        self._cut_ms = self._clock.monotonic_ms() - interval_ms
        """The monotonic time of the last cut."""
        self._timer: asyncio.TimerHandle | None = None
        """Set from the scheduling of a cut until it is taken."""
        self._confirmed = asyncio.Event()
        """Wakes the waiting requests after each confirmed cut. It never stays set."""
        self._generation: int | None = None
        """The version of the partition list from which `_bucket_partitions` was selected."""
        self._bucket_partitions: list[Partition] = []
        self._is_store_safe: bool | None = None
        """Whether the store has conditional writes. None until that is known."""
        self._probe: asyncio.Task[None] | None = None

    def close(self) -> None:
        for pending in (self._timer, self._probe):
            if pending is not None:
                pending.cancel()

    # requests

    def find_outage(self, partition: Partition) -> str | None:
        """Return why a new batch would not be confirmed soon, or None."""
        if self._tier.claim.state is not ClaimState.HELD:
            return f"{self._tier.claim.describe_state()}; see `tierd status`"
        now_ms = self._clock.monotonic_ms()
        waited_ms = now_ms - self._waiting_since_ms.get(partition, now_ms)
        if waited_ms >= STALLED_MS:
            return f"earlier records have not reached the bucket for {waited_ms // 1000} s; see `tierd status`"
        return None

    def list_refusing_partitions(self) -> Iterable[Partition]:
        """Return the partitions that refuse acks=all now. A fenced run refuses all writes, and has none."""
        candidates = () if is_fenced(self._tier) else self.list_bucket_partitions()
        return [partition for partition in candidates if self.find_outage(partition) is not None]

    def is_behind(self, partition: Partition) -> bool:
        """Return whether the last confirmed cut has left out offsets of the partition."""
        return self._cuts.is_behind(partition.id)

    def request(self, partition: Partition, *, is_required: bool = False) -> int:
        """Have the log confirmed up to its end soon, and return that offset.

        With *is_required*, the next cut must not leave these batches out as a backlog. The batches of
        `__consumer_offsets` are not uploaded; each cut has the resulting group offsets instead.
        """
        end = partition.log.log_end
        if end > partition.log.confirmed_end:
            self._wanted_ends[partition] = end
            self._waiting_since_ms.setdefault(partition, self._clock.monotonic_ms())
            if is_required and not partition.internal:
                self._required_ends[partition] = end
            self._schedule_cut()
        return end

    async def wait(self, ends: Mapping[Partition, int], timeout_s: float) -> dict[Partition, ApiError]:
        """Wait until the requested *ends* are confirmed. Return an error for each partition where they are not."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            unconfirmed = [partition for partition, end in ends.items() if partition.log.confirmed_end < end]
            failures = {partition: self._find_failure(partition) for partition in unconfirmed}
            can_still_succeed = any(failure is None for failure in failures.values())
            if not can_still_succeed or loop.time() >= deadline:
                break
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(deadline, loop.time() + _POLL_S)):
                    await self._confirmed.wait()
        reason = "the records have not reached the bucket in time; see `tierd status`"
        return {
            partition: ApiError(ErrorCode.REQUEST_TIMED_OUT, reason) if failure is None else failure
            for partition, failure in failures.items()
        }

    def _find_failure(self, partition: Partition) -> ApiError | None:
        """Return the error that ends the wait of a partition, or None if a cut may still confirm it."""
        if partition.deleted:
            return ApiError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "the topic was deleted")
        if partition.offline or partition.log.failed is not None:
            return ApiError(ErrorCode.KAFKA_STORAGE_ERROR, partition.log.failed or "the data directory is offline")
        if is_fenced(self._tier):
            return ApiError(ErrorCode.KAFKA_STORAGE_ERROR, "another instance has claimed the bucket")
        return None

    # cuts

    def _schedule_cut(self) -> None:
        """Request a cut as soon as the minimum interval allows. The first request waits for the probe of the store."""
        if self._timer is None and self._is_store_safe:
            delay_ms = self._cut_ms + self._interval_ms - self._clock.monotonic_ms()
            self._timer = asyncio.get_running_loop().call_later(max(delay_ms, 0) / 1000, self._cuts.request_cut)
        self._start_probe()

    def _start_probe(self) -> None:
        if self._probe is None:
            self._probe = asyncio.create_task(self._probe_store())

    async def _probe_store(self) -> None:
        while self._is_store_safe is None:
            try:
                self._is_store_safe = await probe_conditional_writes(self._partitions, self._tier)
            except TierdError:  # The tierer reports outages and an incomplete probe.
                await asyncio.sleep(_POLL_S)
        self._schedule_cut()

    def list_bucket_partitions(self) -> Iterable[Partition]:
        """Return the partitions with `tierd.acks.durability=bucket`."""
        if self._generation != self._partitions.generation:
            self._generation = self._partitions.generation
            self._bucket_partitions = [partition for partition in self._partitions if partition.log.waits_for_bucket]
        return self._bucket_partitions

    def on_cut(self, *, is_full: bool) -> CutDemands:
        """Note the offsets of the waiting partitions, and demand a claim check if there are any."""
        self._request_unconfirmed_logs()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._cut_ms = self._clock.monotonic_ms()
        self._remove_finished()
        self._offsets_at_cut = {}
        if self._is_store_safe:
            for partition in self._wanted_ends:
                self._offsets_at_cut[partition] = _CutOffsets(partition.log.log_end, partition.log.decided_end)
        required_ends = {partition.id: end for partition, end in self._required_ends.items()}
        return CutDemands(needs_claim_check=bool(self._offsets_at_cut), required_ends=required_ends)

    def _request_unconfirmed_logs(self) -> None:
        """A restart or a changed setting leaves unconfirmed records that no request waits for, but consumers do."""
        for partition in self.list_bucket_partitions():
            if partition.log.confirmed_end < partition.log.log_end:
                self.request(partition)

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: object) -> None:
        """Advance the partitions that `on_cut` has noted, and wake the waiting requests."""
        for partition, at_cut in self._offsets_at_cut.items():
            if partition.is_gone:
                continue
            is_completely_logged = partition.internal or logged_end(partition.id) >= at_cut.log_end
            if is_completely_logged:
                partition.log.confirm(at_cut.log_end, at_cut.last_stable)
                self._waiting_since_ms[partition] = self._clock.monotonic_ms()
            else:  # The last stable offset at this earlier end is not known.
                partition.log.confirm(logged_end(partition.id), stable=None)
            self._committed(partition)
        self._offsets_at_cut = {}
        self._remove_finished()
        self._confirmed.set()
        self._confirmed.clear()
        if self._wanted_ends:
            self._schedule_cut()

    def _remove_finished(self) -> None:
        """Forget the partitions that are confirmed as far as they wanted, or that have failed."""
        for ends in (self._wanted_ends, self._required_ends):
            for partition, end in list(ends.items()):
                if partition.log.confirmed_end >= end or self._find_failure(partition) is not None:
                    del ends[partition]
        self._waiting_since_ms = {partition: self._waiting_since_ms[partition] for partition in self._wanted_ends}


# --- Checks whether the object store can provide `tierd.acks.durability=bucket`. `TopicDefaults` checks the settings.
_PROBE_TIMEOUT_S = 10.0


async def probe_conditional_writes(partitions: PartitionManager, tier: RemoteTier) -> bool:
    """Return whether the store has them. If not, the setting is refused from now on. Raise TierdError."""
    if await tier.has_conditional_writes():
        return True
    partitions.defaults = replace(partitions.defaults, has_conditional_writes=False)
    return False


async def try_probe(partitions: PartitionManager, tier: RemoteTier | None) -> None:
    """Probe the store if it responds. Otherwise `BucketCommitter` does so before it acknowledges anything."""
    if tier is not None:
        with suppress(TierdError, TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                await probe_conditional_writes(partitions, tier)
