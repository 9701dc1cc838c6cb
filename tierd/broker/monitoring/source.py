"""What a mirror's source cluster adds to the archive lag and to the problems. Event loop thread only."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tierd.base.clock import format_utc
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.retry import GracePeriods
from tierd.base.text import format_topic_command, printable
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.remote.format.views import Waiting, WaitReason
from tierd.status.mirror_progress import (
    Backlog,
    FetchState,
    MirrorProgress,
    PartitionProgress,
    SourceRetention,
    find_expiry_risk,
)
from tierd.status.problems import Problem, ProblemKind

RetentionReader = Callable[[Collection[str]], Awaitable[Mapping[str, SourceRetention]]]
"""Returns the retention of those topics that the source describes. It does not raise."""

_SAMPLE_INTERVAL_S = 10.0
_IDLE_PARTITIONS_PER_S = 100
"""Without a backlog, many partitions are sampled less often, so that the idle cost does not grow with their number."""
_TREND_MS = 30_000
"""The period over which a backlog must shrink."""
_CURRENT_MS = 30_000
"""A partition has no lag if the source had nothing more to fetch this recently."""
_RETENTION_MAX_AGE_MS = 300_000
_MAX_MARKS = 16
_LAG_KEY = "mirror.lag"
_SAVE_INTERVAL_MS = 60_000
_AWAITS_UPLOAD = "its new history starts once the old one is uploaded"


@dataclass(slots=True)
class _History:
    """The earlier samples of one partition."""

    unfetched_since_ms: int
    """Stands in until the fetcher knows a timestamp, or a time at which the partition was complete."""
    log_start: int | None = None
    is_source_deleting: bool = False
    transaction: tuple[int, int] | None = None
    """The offset at which an open transaction in the source held up fetching, and the time of its first sample."""
    backlog: Backlog | None = None
    is_backlog_dated: bool = False
    """Whether the age of `backlog` comes from a record's timestamp."""
    risk: str | None = None
    marks: list[tuple[int, int]] = field(default_factory=list)
    """Offsets that were fetched late, in ascending order, each with the time since which the source had it."""


class SourceMonitor:
    """Samples the fetcher's progress, because one observation shows neither a trend nor the age of a backlog."""

    def __init__(
        self, partitions: PartitionManager, read_progress: Callable[[], MirrorProgress], read_retention: RetentionReader
    ) -> None:
        self.progress = MirrorProgress()
        """As of the last `refresh`. All other methods describe this state."""
        self._read_progress = read_progress
        self._partitions = partitions
        self._clock = partitions.clock
        self._read_retention = read_retention
        self._problems: list[Problem] | None = None
        self._replaced = GracePeriods[str](self._clock)
        """The topics that were created again, and whose old history is still being uploaded."""
        self._started_ms = self._clock.now_ms()
        saved = json.loads(partitions.registry.get(_LAG_KEY) or "{}")
        self._earlier_ms: dict[PartitionId, int] = {
            part.id: saved["behind"].get(str(part.id), saved["current_ms"]) for part in partitions if saved
        }
        """Since when each partition may lack records according to the last run, so that a restart keeps the lag."""
        self._histories: dict[PartitionId, _History] = {}
        self._retention: dict[str, tuple[int, SourceRetention]] = {}
        """By topic, with the monotonic time of the last attempt to read it."""

    def refresh(self) -> None:
        self.progress, self._problems = self._read_progress(), None

    def read_dated_progress(self) -> MirrorProgress:
        """Refresh, and return the progress with `unfetched_since_ms`."""
        self.refresh()
        lag_ms = max(filter(None, map(self.find_lag_ms, self._partitions)), default=None)
        return replace(self.progress, unfetched_since_ms=None if lag_ms is None else self._clock.now_ms() - lag_ms)

    async def run(self) -> None:
        """Run until cancelled."""
        due_ms = 0
        while True:
            is_idle = not any(history.backlog for history in self._histories.values())
            await asyncio.sleep(max(_SAMPLE_INTERVAL_S, is_idle * len(self._histories) / _IDLE_PARTITIONS_PER_S))
            await self.sample()
            if (at_ms := self._clock.monotonic_ms()) >= due_ms:
                due_ms = at_ms + _SAVE_INTERVAL_MS
                await self.save_lag()

    async def save_lag(self) -> None:
        """Record since when the partitions lack records. After a failure, the next run only overstates the lag."""
        now_ms = self._clock.now_ms()
        found = {part.id: self._find_missing_since_ms(part.id, now_ms) for part in self._partitions if part.tiered}
        behind = {str(part): since_ms for part, since_ms in found.items() if since_ms is not None}
        text = json.dumps({"current_ms": now_ms, "behind": behind})
        with suppress(TierdError, OSError):
            await asyncio.to_thread(self._partitions.registry.put, _LAG_KEY, text)

    async def sample(self) -> None:
        """Record how late each partition is fetched, and judge the backlogs that have lasted for `_TREND_MS`."""
        self.refresh()
        progress, now_ms, at_ms = self.progress, self._clock.now_ms(), self._clock.monotonic_ms()
        histories = self._histories = {
            part: self._histories.get(part) or _History(self._earlier_ms.get(part, now_ms))
            for part in progress.partitions
        }
        due: list[tuple[Partition, _History, Backlog, Backlog]] = []
        for part, fetched in progress.partitions.items():
            history, start, stop = histories[part], fetched.source_log_start, fetched.source_last_stable
            if self._find_transaction_ms(part, fetched) is not None:
                stop = fetched.source_high_watermark  # retention does not wait for a transaction
            else:
                history.transaction = (fetched.position, now_ms) if _is_behind_transaction(fetched) else None
            history.is_source_deleting |= history.log_start is not None and (start or 0) > history.log_start
            history.log_start = start
            if start is None or stop is None or stop <= fetched.position or fetched.state is FetchState.RETIRING:
                history.backlog = history.risk = None
            elif (partition := self._partitions.by_id(part)) is not None:
                since_ms, before = self._find_unfetched_since_ms(part, fetched), history.backlog
                _add_mark(history, partition, fetched.position, since_ms)
                is_dated = fetched.last_timestamp_ms is not None
                is_age_known = is_dated or fetched.complete_through_ms is not None
                backlog = Backlog(
                    at_ms=at_ms,
                    start=fetched.position,
                    stop=stop,
                    age_ms=now_ms - since_ms,
                    source_log_start=start,
                    may_be_older=not is_age_known and fetched.state is not FetchState.FETCHING,
                )
                if before is None or is_dated != history.is_backlog_dated:
                    history.backlog, history.is_backlog_dated = backlog, is_dated
                elif at_ms - before.at_ms >= _TREND_MS:
                    history.backlog = backlog
                    due.append((partition, history, before, backlog))
        await self._refresh_retention({partition.name.topic for partition, *_ in due}, at_ms)
        for partition, history, before, backlog in due:
            history.risk = find_expiry_risk(
                before,
                backlog,
                self._retention[partition.name.topic][1],
                bytes_per_offset=_estimate_bytes_per_offset(partition),
                is_source_deleting=history.is_source_deleting,
            )
        self._problems = None

    async def _refresh_retention(self, topics: set[str], at_ms: int) -> None:
        known = self._retention
        if old := {topic for topic in topics if topic not in known or at_ms - known[topic][0] > _RETENTION_MAX_AGE_MS}:
            found = await self._read_retention(old)
            for topic in old:
                known[topic] = at_ms, found.get(topic) or (known[topic][1] if topic in known else SourceRetention())

    def _find_transaction_ms(self, part: PartitionId, fetched: PartitionProgress) -> int | None:
        """Return since when the same open transaction has held up fetching, if a sample has seen it."""
        history = self._histories.get(part)
        if history is None or history.transaction is None or not _is_behind_transaction(fetched):
            return None
        return history.transaction[1] if history.transaction[0] == fetched.position else None

    def _find_unfetched_since_ms(self, part: PartitionId, fetched: PartitionProgress) -> int:
        """Estimate since when the source has had the next record. Producers choose timestamps, so they are bounded."""
        if (transaction_ms := self._find_transaction_ms(part, fetched)) is not None:
            return transaction_ms
        history = self._histories.get(part)
        assumed_ms = self._earlier_ms.get(part, self._started_ms) if history is None else history.unfetched_since_ms
        timestamp_ms = fetched.last_timestamp_ms if fetched.lag_offsets else None
        if fetched.complete_through_ms is None:
            since_ms = assumed_ms if timestamp_ms is None else timestamp_ms
        else:
            since_ms = max(fetched.complete_through_ms, timestamp_ms or 0)
        now_ms = self._clock.now_ms()
        return since_ms if since_ms <= now_ms else min(fetched.complete_through_ms or assumed_ms, now_ms)

    def _find_missing_since_ms(self, part: PartitionId, now_ms: int) -> int | None:
        """Return since when the source may have records that are not fetched, or None if the partition is current."""
        if (fetched := self.progress.partitions.get(part)) is None:
            return self._earlier_ms.get(part, self._started_ms)
        is_current = (
            fetched.state is FetchState.FETCHING
            and self.progress.error is None
            and fetched.lag_offsets == 0
            and self._find_transaction_ms(part, fetched) is None
            and now_ms - (fetched.complete_through_ms or 0) <= _CURRENT_MS
        )
        if is_current or fetched.state is FetchState.RETIRING:
            return None
        return self._find_unfetched_since_ms(part, fetched)

    def find_unfetched_ms(self, part: PartitionId) -> int:
        """Return the age of the oldest record that only the source may have, or 0 if the partition is current."""
        now_ms = self._clock.now_ms()
        since_ms = self._find_missing_since_ms(part, now_ms)
        return 0 if since_ms is None else max(0, now_ms - since_ms)

    def find_lag_ms(self, partition: Partition) -> int | None:
        """Return the age of the oldest unarchived record that is not fetched yet or was fetched late, if there is one.

        While a partition cannot be fetched, any record that was produced since the last fetch may be missing.
        """
        if partition.id not in self.progress.partitions and not (partition.tiered and self.error):
            return None
        now_ms, history, archived_to = self._clock.now_ms(), self._histories.get(partition.id), partition.copied_to or 0
        times_ms = [self._find_missing_since_ms(partition.id, now_ms)]
        if history is not None and archived_to < partition.log.log_end:
            times_ms += [since_ms for offset, since_ms in history.marks if offset >= archived_to]
        return max((max(0, now_ms - time_ms) for time_ms in times_ms if time_ms is not None), default=None)

    def explain_lag(self, partition: Partition) -> Waiting | None:
        """Return why the source has, or may have, records that the partition lacks."""
        fetched = self.progress.partitions.get(partition.id)
        state = None if fetched is None else fetched.state
        if not partition.tiered or state is FetchState.RETIRING:
            return None
        if state is not FetchState.STOPPED and (error := self.error) is not None:
            return Waiting(WaitReason.SOURCE, error)
        if fetched is not None and state is not FetchState.FETCHING:
            return Waiting(WaitReason.SOURCE, describe_fetch_state(fetched.state, fetched.reason))
        if fetched is not None and fetched.lag_offsets:
            return Waiting(WaitReason.BEHIND, f"{_format_backlog(fetched)} are not fetched yet")
        if fetched is not None and self._find_transaction_ms(partition.id, fetched) is not None:
            return Waiting(WaitReason.SOURCE, f"{_format_backlog(fetched)} wait for an open transaction in the source")
        return None

    @property
    def error(self) -> str | None:
        """Why nothing at all is fetched."""
        progress = self.progress
        if progress.error is None:
            is_new = progress.cluster_id is None and not progress.fetched_bytes
            return "the source cluster has not responded yet" if is_new else None
        if progress.is_refused or progress.unreachable_since_ms is None:
            return f"cannot use the source cluster: {printable(progress.error)}"
        since = format_utc(progress.unreachable_since_ms)
        return f"cannot fetch from the source cluster since {since}: {printable(progress.error)}; retrying"

    @property
    def lasting_error(self) -> str | None:
        """`error`, unless a restart of the source still explains it."""
        return None if self.progress.is_reconnecting else self.error

    def describe_cluster(self) -> dict[str, object]:
        """Return `source` of `tierd status --json`."""
        progress = self.progress
        return {"cluster_id": progress.cluster_id, "error": self.error, "fetched_bytes": progress.fetched_bytes}

    def describe_partition(self, part: PartitionId) -> dict[str, object] | None:
        """Return `source` of a partition in `tierd status --json`."""
        if (fetched := self.progress.partitions.get(part)) is None:
            return None
        offsets = {"log_start": fetched.source_log_start, "last_stable": fetched.source_last_stable}
        return {"state": str(fetched.state), **offsets, "lag_offsets": fetched.lag_offsets}

    def list_problems(self) -> Sequence[Problem]:
        if self._problems is None:
            self._problems = list(self._find_problems())
        return self._problems

    def _find_problems(self) -> Iterator[Problem]:
        """An unreachable source is reported once, as `error`, and not for each waiting partition."""
        progress = self.progress
        if progress.metadata_doubt is not None:
            yield Problem(ProblemKind.NOT_FETCHED, progress.metadata_doubt, path="source")
        for topic, error in progress.lasting_topic_errors.items():
            yield Problem(ProblemKind.NOT_FETCHED, f"not fetched: {printable(error)}", topic=topic)
        retiring = {row.name.topic for row in progress.partitions.values() if row.state is FetchState.RETIRING}
        self._replaced.update(retiring.intersection(progress.source_topics))
        for topic in sorted(filter(self._replaced.is_over, retiring)):
            yield Problem(ProblemKind.NOT_FETCHED, f"not fetched: {_AWAITS_UPLOAD}", topic=topic)
        for part, fetched in progress.partitions.items():
            is_stopped = fetched.state is FetchState.STOPPED
            is_held_up = fetched.state is FetchState.WAITING and not fetched.is_reconnecting
            if is_stopped or (is_held_up and progress.error is None):
                kind = ProblemKind.STOPPED if is_stopped else ProblemKind.NOT_FETCHED
                yield Problem.of_partition(kind, fetched.name, describe_fetch_state(fetched.state, fetched.reason))
            if (history := self._histories.get(part)) is not None and history.risk and _count_backlog(fetched):
                detail = f"{_format_backlog(fetched)} may expire in the source before they are fetched: {history.risk}"
                yield Problem.of_partition(ProblemKind.EXPIRING, fetched.name, detail)
            if (start := fetched.unmarked_offset) is not None:
                detail = (
                    f"uploads wait for the marker of the transaction at offset {start}, which the source no longer "
                    f"has; run {format_topic_command('refetch', fetched.name.topic)}"
                )
                yield Problem.of_partition(ProblemKind.NOT_FETCHED, fetched.name, detail, (start, fetched.position))


def describe_fetch_state(state: FetchState, reason: str | None) -> str:
    return f"{'fetching has stopped' if state is FetchState.STOPPED else 'not fetched'}: {printable(reason or state)}"


def _is_behind_transaction(fetched: PartitionProgress) -> bool:
    return fetched.lag_offsets == 0 and _count_backlog(fetched) > 0


def _count_backlog(fetched: PartitionProgress) -> int:
    return fetched.lag_offsets or max(0, (fetched.source_high_watermark or 0) - fetched.position)


def _format_backlog(fetched: PartitionProgress) -> str:
    return f"offsets {fetched.position} to {fetched.position + _count_backlog(fetched) - 1}"


def _add_mark(history: _History, partition: Partition, offset: int, since_ms: int) -> None:
    marks = [mark for mark in history.marks if (partition.copied_to or 0) <= mark[0] < offset]
    history.marks = [*marks[: _MAX_MARKS - 1], (offset, since_ms)]


def _estimate_bytes_per_offset(partition: Partition) -> float:
    """Use the local log or, if it is empty, the archive. The result is 0 before the first fetch."""
    local_log, remote = partition.log, partition.remote
    if local_log.log_end > local_log.local_start:
        return local_log.size_bytes / (local_log.log_end - local_log.local_start)
    if remote is None or remote.start is None or remote.copied_to is None:
        return 0
    return remote.size_bytes / max(1, remote.copied_to - remote.start)
