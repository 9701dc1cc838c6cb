"""Status rows and `tierd why` answers for the partitions that this instance is not uploading. Event loop only.

These are the partitions that another broker leads, and those that this instance cannot take over, for example after a
restart while the bucket is unreachable. What the bucket has is then known only from the last scan.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, zip_longest
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.base.text import counted
from tierd.remote.format.views import RemoteStatus, Waiting, WaitReason
from tierd.storage.view import SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.batch_validator import open_log
from tierd.tiering.why import Explanation
from tierd.watch.leader.leadership import earliest_append_ms
from tierd.watch.model.replicas import Replica
from tierd.watch.pipeline import WatchPipeline


class _Backlog(NamedTuple):
    start: int
    """The first offset that is not known to be in the bucket."""
    since_ms: int | None
    """When that record was appended. None if it cannot be read."""


@dataclass(slots=True)
class UnacquiredStatus:
    context: TiererContext
    pipeline: WatchPipeline
    _backlogs: dict[PartitionId, _Backlog] = field(default_factory=dict)

    async def refresh(self) -> None:
        """Find the partitions with unarchived records that no instance is known to be uploading."""
        backlogs = {}
        for part, replica in list(self.pipeline.broker.replicas.items()):
            if part not in self.context.views and self._is_responsible(replica) and self._has_backlog(replica):
                start, known = self._copied_to(part), self._backlogs.get(part)
                is_current = known is not None and known.start == start and known.since_ms is not None
                backlogs[part] = (
                    known if known and is_current else _Backlog(start, await self._find_since(replica, start))
                )
        self._backlogs = backlogs

    def list_since_ms(self) -> list[int | None]:
        """Return when the oldest unarchived record of each partition was appended, as of the last `refresh`."""
        return [backlog.since_ms for backlog in self._backlogs.values()]

    def list_rows(self) -> list[RemoteStatus]:
        """Return a row for each partition that the last `refresh` found."""
        return [self._build_row(part, backlog) for part, backlog in self._backlogs.items()]

    def explain(self, part: PartitionId) -> Explanation | None:
        """Explain why this instance does not upload the partition. None if it has nothing to upload."""
        broker = self.pipeline.broker
        if (replica := broker.replicas.get(part)) is None:
            name = self.pipeline.pin_manager.pins.name_of(part)
            if name is not None and not broker.is_led_elsewhere(name.topic, part):
                detail = "Kafka has removed the partition; its confirmed records are uploaded from the pins shortly"
                return Explanation(reason=WaitReason.COPYING, detail=detail)
            return Explanation(reason="not leader", detail="this broker has no replica of the partition")
        if not self._is_responsible(replica):
            placement = broker.get_placement(replica)
            leader = "another broker" if placement is None else f"broker {placement.leader}"
            return Explanation(reason="not leader", detail=f"{leader} leads the partition, and its tierd uploads it")
        if not broker.is_tiered(replica.name.topic):
            return Explanation(reason=WaitReason.UNTIERED, detail="remote.storage.enable=false")
        if not self._has_backlog(replica):
            return None
        waiting = self._find_reason(part)
        reason, detail = waiting.reason, waiting.detail
        if (first := self._first_uncopied(part)) is None:
            return Explanation(reason=reason, detail=detail)
        return Explanation(reason=reason, detail=detail, start=first.base, stop=first.next_base, bytes=first.size_bytes)

    def _is_responsible(self, replica: Replica) -> bool:
        broker = self.pipeline.broker
        placement = broker.get_placement(replica)
        return placement is None or placement.leader in (None, broker.node)

    def _has_backlog(self, replica: Replica) -> bool:
        end = self._find_end(replica)
        has_records = end > replica.bases[0] and end > self._copied_to(replica.id)
        if not has_records and self._first_uncopied(replica.id) is None:
            return False
        return self.pipeline.broker.is_tiered(replica.name.topic)

    def _find_end(self, replica: Replica) -> int:
        """Return the high watermark, or the end of the pinned active segment if the cluster has not reported one."""
        if (ends := self.pipeline.poller.end_offsets.by_partition.get(replica.id)) is not None:
            return ends.high_watermark
        tail = self.pipeline.pin_manager.pins.tail(replica.id)
        return 0 if tail is None or tail.active is None else tail.active.next_base

    async def _find_since(self, replica: Replica, start: int) -> int | None:
        """Return when the record at *start* was appended. For one from before this run, its timestamp must do."""
        clock, tail = self.context.clock, self.pipeline.pin_manager.pins.tail(replica.id)
        if (since_ms := self.pipeline.poller.history.last_time_at(replica.id, start)) is not None:
            return clock.now_ms() - (clock.monotonic_ms() - since_ms)
        if tail is None or (segment := self._first_uncopied(replica.id) or tail.active) is None:
            return None
        ends = self.pipeline.poller.end_offsets.by_partition.get(replica.id)

        def read() -> int:
            with open_log(tail.directory, segment.base, replica.directory) as file:
                timestamp_ms = file.read_timestamp_ms(file.find_position(start), segment.append_ms)
            return max(timestamp_ms, 0 if ends is None else earliest_append_ms(replica, ends.leader_epoch))

        try:
            return await asyncio.to_thread(read)
        except OSError:
            return None  # the pin has just been released, or the pin manager reports the error

    def _build_row(self, part: PartitionId, backlog: _Backlog) -> RemoteStatus:
        now_ms, first = self.context.clock.now_ms(), self._first_uncopied(part)
        uncopied_ms = None if first is None else max(0, now_ms - first.append_ms)
        since_ms = backlog.since_ms
        return RemoteStatus(
            remote=self.pipeline.leadership.inventory.catalog.remote_partition(part),
            oldest_uncopied_ms=uncopied_ms,
            oldest_unarchived_ms=uncopied_ms if since_ms is None else max(uncopied_ms or 0, now_ms - since_ms),
            waiting=self._find_reason(part),
        )

    def _copied_to(self, part: PartitionId) -> int:
        return self.pipeline.leadership.inventory.catalog.copied_to(part)

    def _first_uncopied(self, part: PartitionId) -> SegmentView | None:
        if (pinned := self.pipeline.pin_manager.pins.segments(part)) is None:
            return None
        copied_to = self._copied_to(part)
        return next((segment for segment in pinned.closed if segment.next_base > copied_to), None)

    def _find_reason(self, part: PartitionId) -> Waiting:
        if not self.context.held:
            return Waiting(WaitReason.CLAIM, "the archive is not open yet, so uploads are suspended")
        if (blocker := self.pipeline.leadership.blockers.get(part)) is not None:
            return Waiting(WaitReason.UNKNOWN, blocker.reason, blocker.awaits_bucket)
        if self.pipeline.poller.error:
            return Waiting(WaitReason.UNKNOWN, self.pipeline.poller.error)
        replica = self.pipeline.broker.replicas.get(part)
        placement = None if replica is None else self.pipeline.broker.get_placement(replica)
        if placement is not None and placement.leader is None:
            return Waiting(WaitReason.UNKNOWN, "the partition has no leader in Kafka")
        return Waiting(WaitReason.LOADING, "this instance has not taken over the partition yet")


# --- Estimates the time needed to upload each topic's backlog, from the recent upload rate.
_WINDOW_MS = 300_000
_MIN_REPORTED_S = 60
"""A backlog that takes less time is not reported."""


@dataclass(slots=True)
class UploadRate:
    """Measures the upload rate over the last five minutes."""

    _samples: deque[tuple[int, int]] = field(default_factory=deque)

    def record(self, now_ms: int, copied_bytes: int) -> None:
        """Add a sample of the upload progress. *copied_bytes* is the total since startup."""
        self._samples.append((now_ms, copied_bytes))
        while now_ms - self._samples[0][0] > _WINDOW_MS and len(self._samples) > 2:
            self._samples.popleft()

    @property
    def bytes_s(self) -> float:
        """The rate in bytes per second; 0 if nothing was uploaded recently."""
        if len(self._samples) < 2:
            return 0.0
        (first_ms, first), (last_ms, last) = self._samples[0], self._samples[-1]
        return (last - first) * 1000 / max(1, last_ms - first_ms)


class PartitionBacklog(NamedTuple):
    topic: str
    copied_bytes: int
    waiting_bytes: Sequence[int]
    """The size of each pending segment, oldest first."""


def describe_backlog(
    partitions: Sequence[PartitionBacklog], bytes_s: float, *, is_failing: bool = False
) -> Iterator[str]:
    """Yield a status line for each topic whose backlog takes more than a minute. Partitions are uploaded round-robin,
    one segment at a time, so a topic is finished when its longest queue is.

    If an upload *is_failing*, the recent rate predicts nothing, so every backlog is reported, without a time.
    """
    rounds = zip_longest(*(partition.waiting_bytes for partition in partitions if partition.waiting_bytes), fillvalue=0)
    until_bytes = list(accumulate(map(sum, rounds), initial=0))
    topics: defaultdict[str, list[PartitionBacklog]] = defaultdict(list)
    for partition in partitions:
        topics[partition.topic].append(partition)
    for topic, backlogs in sorted(topics.items()):
        ahead_bytes = until_bytes[max(len(partition.waiting_bytes) for partition in backlogs)]
        if is_failing and ahead_bytes:
            yield f"{topic}: {_progress(backlogs)}; no estimate while uploads fail"
        elif ahead_bytes > _MIN_REPORTED_S * bytes_s:
            end = f"about {_duration(ahead_bytes / bytes_s)} remaining" if bytes_s else "no recent uploads"
            yield f"{topic}: {_progress(backlogs)}; {end}"


def _progress(partitions: Sequence[PartitionBacklog]) -> str:
    copied_bytes = sum(partition.copied_bytes for partition in partitions)
    waiting = [size for partition in partitions for size in partition.waiting_bytes]
    percent = 100 * copied_bytes // max(1, copied_bytes + sum(waiting))
    return f"{percent} % archived, {counted(len(waiting), 'segment')} ({sum(waiting)} bytes) pending"


def _duration(seconds: float) -> str:
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"
