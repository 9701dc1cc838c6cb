"""Writes an instance's node report to the bucket when it is due. Event loop thread only."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.text import printable
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.open_notices import (
    NoticeReader,
    OpenNotices,
    find_open_notices,
    load_open_notices,
    save_open_notices,
)
from tierd.reader.listing.reported_coverage import find_unverified_ranges
from tierd.remote.format.failures import Operation, summarize
from tierd.remote.format.node_reports import (
    ArchiveIntervals,
    NodeReport,
    ReportedSelection,
    find_latest_times,
    group_archived_ends,
    put_node,
    read_node,
    ungroup_archived_ends,
)
from tierd.remote.format.notices import Acknowledgement, Notice, UnverifiedRange, acknowledge_notice
from tierd.remote.object_keys import NoticeKey
from tierd.status.problems import OpenNotice
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import choose_report_intervals_ms

log = logging.getLogger(__name__)


class NodeReportWriter(ABC):
    """Schedules the writes and records their failures. Each mode supplies the content."""

    def __init__(self, context: TiererContext) -> None:
        from tierd.tiering.snapshots.commit_archiver import CommitArchiver

        self.context = context
        self._started_ms = context.clock.now_ms()
        self.commits = CommitArchiver(context)
        self.written: NodeReport | None = None
        """The last report that this process has stored."""
        self._last_attempt: tuple[int, object] = (0, None)
        """The monotonic time of the last write, and the summary of what it reported."""
        self._log_throttle = FailureLogThrottle()
        self._has_read_previous = False
        self._writing = asyncio.Lock()
        self._archived_ends: dict[PartitionId, tuple[str, int]] = {}
        self._previous_times: dict[PartitionId, int] = {}
        """The recovery points in the report of the previous run."""
        self._has_previous_ends = True
        """False if that report is from release 0.2.0."""
        self._limited: set[Uuid] = set()

    @abstractmethod
    def _load(self, previous: NodeReport) -> None:
        """Continue from the report of an earlier run."""

    @abstractmethod
    async def _collect(self) -> NodeReport:
        """Return the report to write. Raises TierdError."""

    @abstractmethod
    def _summarize(self) -> object:
        """Return a cheap value that changes when the report should be written soon."""

    @abstractmethod
    def _has_problem(self) -> bool:
        """Return whether the report's `trouble` needs a person."""

    def _list_untiered(self) -> tuple[str, ...]:
        """Return the names of the topics that have `remote.storage.enable=false`."""
        return ()

    async def write_if_due(self) -> None:
        """Write the report to the bucket: soon after a change, and otherwise once a minute."""
        options, (last_ms, last) = self.context.options, self._last_attempt
        max_age_ms = options.topics.resolve_watched("").tierd_archive_max_age_ms
        busy_ms, idle_ms = choose_report_intervals_ms(options.remote.head_interval_ms, max_age_ms)
        interval_ms = idle_ms if self._summarize() == last else busy_ms
        if self.context.clock.monotonic_ms() - last_ms >= interval_ms:
            await self.write()

    async def write(self, *, is_thorough: bool = False) -> bool:
        """Return whether the report was written. A failure is recorded, not raised. See `CommitArchiver.flush`."""
        async with self._writing:
            return self.context.held and await self._write(is_thorough)

    async def _write(self, is_thorough: bool) -> bool:
        context, bucket, now_ms = self.context, self.context.bucket, self.context.clock.monotonic_ms()
        self._last_attempt = now_ms, self._summarize()
        try:
            if not self._has_read_previous:
                previous = await context.blocking(lambda: read_node(bucket.store, bucket.keys, context.options.node_id))
                if previous is not None:
                    self._inherit(previous)
                self._has_read_previous = True
            report = self._add_selection(await self._add_archived_ends(await self._collect()))
            report = replace(report, intervals=self._find_intervals(), has_problem=self._has_problem())
            report = replace(report, reads_rewrites=True, erases_keys=True)
            report = replace(report, commit_history=await self.commits.flush(is_thorough=is_thorough))
            await context.blocking(lambda: put_node(bucket.store, bucket.keys, report))
        except TierdError as error:
            if (times := self._log_throttle.failed(Operation.NODE_REPORT)) is not None:
                log.warning("cannot write the node report: %s", error, extra={"times": times})
            context.failures.failed(Operation.NODE_REPORT, error)
            self._last_attempt = now_ms, None  # retry after the shorter interval
            return False
        self.written = report
        self._log_throttle.well(Operation.NODE_REPORT)
        context.failures.succeeded(Operation.NODE_REPORT)
        return True

    def _inherit(self, previous: NodeReport) -> None:
        self._load(previous)
        if previous.commit_history is not None:
            self.commits.load(previous.commit_history)
        self._archived_ends = ungroup_archived_ends(previous.archived_ends or ())
        self._previous_times = find_latest_times(previous.recovery_points or ())
        self._has_previous_ends = previous.archived_ends is not None
        self._limited = set(previous.selection.limited if previous.selection else ())

    async def _add_archived_ends(self, report: NodeReport) -> NodeReport:
        """An end stays listed for as long as the recovery point that depends on it.

        If the bucket has lost its last segments since the previous run, only the inherited end shows that.
        If there is none, the report lists no ends, so that readers continue to use the snapshots' high watermarks.
        """
        ends = await asyncio.to_thread(self.context.catalog.list_archived_ends)
        points = find_latest_times(report.recovery_points or ())
        inherited = {part for part, time_ms in points.items() if time_ms == self._previous_times.get(part)}
        if not self._has_previous_ends and any(part in self.context.views for part in inherited):
            return report
        for part, earlier_end in self._archived_ends.items():
            is_uploaded_elsewhere = part in points and part not in self.context.views
            if part in inherited:
                ends[part] = max(earlier_end, ends.get(part, earlier_end))
            elif is_uploaded_elsewhere:
                ends.setdefault(part, earlier_end)
        self._archived_ends = ends
        return replace(report, archived_ends=group_archived_ends(ends))

    def _add_selection(self, report: NodeReport) -> NodeReport:
        """A topic stays in `limited` after its limit is removed, because the limit explains what has expired."""
        options, views = self.context.options, self.context.views.values()
        patterns = options.watch or options.mirror
        assert patterns is not None
        current = {view.id.topic_id for view in views} | {point.topic_id for point in report.recovery_points or ()}
        self._limited &= current
        self._limited |= {view.id.topic_id for view in views if view.settings.lets_go}
        selection = ReportedSelection(
            include=patterns.include,
            exclude=patterns.exclude,
            compacted=True,
            untiered=self._list_untiered(),
            limited=tuple(sorted(self._limited)),
        )
        return replace(report, selection=selection)

    def _find_intervals(self) -> ArchiveIntervals:
        options = self.context.options
        remote, upload_ms = options.remote, self._find_upload_interval_ms()
        poll_ms = options.watch.rescan_ms if options.watch else options.mirror.refresh_ms if options.mirror else 0
        records_ms = None if upload_ms is None else upload_ms + poll_ms + remote.head_interval_ms
        return ArchiveIntervals(records_ms=records_ms, groups_ms=remote.groups_interval_ms)

    def _find_upload_interval_ms(self) -> int | None:
        """Return the longest wait of a record for its upload. The default counts too, because new topics get it."""
        options = self.context.options
        if options.mirror is not None and options.remote.wal_interval_ms is not None:
            return options.remote.wal_interval_ms
        tiered = (view.settings for view in self.context.views.values() if view.settings.remote_storage_enable)
        longest_ms = 0
        for settings in (options.topics.resolve_watched(""), *tiered):
            if settings.archive_roll_ms is None:
                return None
            longest_ms = max(longest_ms, settings.archive_roll_ms + settings.tierd_copy_lag_ms)
        return longest_ms

    def _summarize_failures(self) -> list[str]:
        failures = self.context.list_unexplained_failures()
        return list(summarize([failure for failure in failures if failure.operation is Operation.ARCHIVE]))


# --- Follows the bucket's notices for the daemon's status, and acknowledges them. Event loop only.
class NoticeTracker:
    """Call `tick` periodically. Watch mode, whose bucket has other writers, passes its *inventory* of that bucket."""

    def __init__(self, context: TiererContext, inventory: BucketInventory | None = None) -> None:
        self._context = context
        self._inventory = inventory
        self._catalog = context.catalog if inventory is None else inventory.catalog
        self._reader = NoticeReader(context.bucket)
        self._lock = asyncio.Lock()
        self._has_read = False
        self._stored = load_open_notices(self._catalog)
        self.notices: Collection[Notice] = ()
        """All notices, including the acknowledged ones."""
        context.unverified.on_stored = self.refresh

    @property
    def open(self) -> OpenNotices:
        return self._stored.with_pending(self._context.unverified.pending.values())

    def list_unverified(self) -> tuple[UnverifiedRange, ...]:
        """Return the known unverified ranges, including the acknowledged ones. One may be listed twice."""
        return (*self.open.unverified, *find_unverified_ranges(self.notices))

    async def tick(self) -> None:
        """The only writer of a bucket reads its notices once. Raises RemoteUnavailable, DiskFull."""
        if self._context.held and (self._inventory is not None or not self._has_read):
            await self.refresh()

    async def read_open(self) -> OpenNotices:
        """Like `open`, but read the bucket's notices first if that is still to be done."""
        await self.tick()
        return self.open

    async def refresh(self) -> None:
        """Raises RemoteUnavailable, DiskFull."""
        async with self._lock:
            self.notices = await self._context.blocking(self._reader.read)
            heads = {} if self._inventory is None else self._inventory.heads
            found = find_open_notices(self.notices, heads, self._context.bucket.url)
            if found != self._stored:
                await asyncio.to_thread(save_open_notices, self._catalog, found)
                self._stored = found
            self._has_read = True

    async def acknowledge(self, topic: str, *, who: str, why: str, dry: bool) -> OpenNotices:
        """Acknowledge and return the open notices of the topics named *topic*, or those that are kept under that name.

        Raises UsageError if there are none, and RemoteUnavailable.
        """
        context, bucket = self._context, self._context.bucket
        if not context.held:
            raise RemoteUnavailable(f"the archive is not open yet: {context.claim_status.why_not_owned}")
        if not dry:
            await context.unverified.flush()
        await self.refresh()
        found = self.open
        displaced = tuple(item for item in found.notices if topic in (item.topic, item.kept_as))
        unverified = tuple(item for item in found.unverified if topic in (item.topic, f"{item.topic}.{item.topic_id}"))
        if not displaced and not unverified:
            raise UsageError(f"topic {printable(topic)} has nothing to acknowledge; see `tierd status`")
        if dry:
            return OpenNotices(displaced, unverified)
        acknowledgement = Acknowledgement(who=who, why=why, acknowledged_ms=context.now_ms())

        async def record(notice: OpenNotice | UnverifiedRange) -> None:
            key = NoticeKey(notice.topic, Uuid.parse(notice.topic_id), notice.partition, Uuid.parse(notice.notice_id))
            await context.blocking(partial(acknowledge_notice, bucket.store, bucket.keys, key, acknowledgement))

        selected: list[OpenNotice | UnverifiedRange] = [*displaced, *unverified]
        await bucket.transfers.for_each(selected, record)
        log.info("acknowledged unverified ranges or displaced records", extra={"topic": topic, "who": who, "why": why})
        await self.refresh()
        return OpenNotices(displaced, unverified)
