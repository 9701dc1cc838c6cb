"""Adds a description of a mirror's source to each object of the write-ahead log. Event loop thread only.

A recovery of a mirror needs the source's group offsets, and a *recovery point* for each partition: a time up to which
the log has everything that the source had. The objects carry both as sections (remote/LAYOUT.md, "Write-ahead log").
Each object repeats them, so only the newest one's are needed. It is not released until they are stored as ordinary
objects too.

Recovery points lag behind the records. Objects are therefore also written after the last change, until the points have
passed it. From then on, only the node report advances them.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.remote.metadata.commit_coverage import CommitCoverage
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.metadata.wal_coverage import WalCoverage, WalPoint
from tierd.remote.object_keys import WalPosition
from tierd.remote.wal.cut import Cut, WalSection
from tierd.remote.wal.mirror_sections import MirrorSections, encode_mirror_sections
from tierd.remote.wal.tables import PartitionState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.kafka_metadata.metadata_archiver import MetadataArchiver
from tierd.tiering.model.mirror_options import SourceState
from tierd.tiering.reports.mirror_report import MirrorReportWriter
from tierd.tiering.startup.mirror_documents import store_source_files

log = logging.getLogger(__name__)

_SETTLE_MS = 2 * MAX_CLOCK_SKEW_MS
"""A consistent cut removes the commits just before its time, so the points must pass a change by this much."""
_RETRY_S = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _Description:
    """The source as one cut has described it."""

    state: Mapping[PartitionId, PartitionState] = field(default_factory=dict)
    points: Mapping[PartitionId, WalPoint] = field(default_factory=dict)
    commits: CommitCoverage = field(default_factory=CommitCoverage)
    sections: MirrorSections | None = None

    @property
    def newest_snapshot(self) -> bytes | None:
        return self.sections.snapshots[-1] if self.sections is not None and self.sections.snapshots else None

    def list_times(self) -> dict[PartitionId | int, int]:
        """Return the time of each partition's point. Those of the commit history have their number as key."""
        times: dict[PartitionId | int, int] = {part: point.time_ms for part, point in self.points.items()}
        times.update((point.partition, point.time_ms) for point in self.commits.points)
        return times


class MirrorWal:
    """Implements `SectionProvider`. Pass on the fetcher's progress with `source_changed`."""

    def __init__(self, context: TiererContext, reporter: MirrorReportWriter, metadata: MetadataArchiver) -> None:
        self._context = context
        self._reporter = reporter
        self._metadata = metadata
        self._sources: asyncio.Queue[tuple[SourceState, int]] = asyncio.Queue()
        self._proposed = _Description()
        self._logged = _Description()
        """That of the newest object."""
        self._changed_ms = 0
        """The wall clock time at which a cut last had new records or a new snapshot."""
        self._needed: WalPosition | None = None
        """The newest object, unless its sections are stored as ordinary objects."""
        self._is_release_wanted = asyncio.Event()
        reporter.commits.tracks_unwritten = True

    async def follow_source(self) -> None:
        """Run until cancelled. Start this once the source has responded."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reporter.write())  # readers add the sections to a stored report
            tasks.create_task(self._metadata.run_between_snapshots())
            tasks.create_task(self._record_samples())

    @property
    def logged_coverage(self) -> WalCoverage | None:
        """The recovery points in the newest object that this process has stored."""
        return None if self._logged.sections is None else self._logged.sections.coverage

    def source_changed(self, source: SourceState) -> None:
        clock = self._context.clock
        if not self._sources.empty():
            self._sources.get_nowait()
        self._sources.put_nowait((source, clock.monotonic_ms() - clock.now_ms()))

    async def _record_samples(self) -> None:
        """The commits are read first, so that their history reaches the recovery points."""
        while True:
            source, to_monotonic_ms = await self._sources.get()
            await self._reporter.commits.catch_up()
            self._reporter.wal.record(source, to_monotonic_ms)

    # --- the sections ------------------------------------------------------------------------------------------------
    async def build_sections(self, cut: Cut, state: Mapping[PartitionId, PartitionState]) -> Sequence[WalSection]:
        points = self._reporter.wal.propose(state)
        unwritten = self._reporter.commits.unwritten
        commits = self._reporter.commits.describe(unwritten.points)
        coverage = self._reporter.wal.describe(points, commits)
        snapshots = self._metadata.recent.select(min((point.time_ms for point in points.values()), default=0))
        commit_file = await asyncio.to_thread(lambda: unwritten.encoded)
        sections = MirrorSections(coverage, commit_file, [snapshot.raw for snapshot in snapshots])
        self._proposed = _Description(state=dict(state), points=points, commits=commits, sections=sections)

        has_new_snapshot = self._proposed.newest_snapshot != self._logged.newest_snapshot
        if has_new_snapshot or _list_ends(state) != _list_ends(self._logged.state):
            self._changed_ms = cut.cut_ms
        is_change = has_new_snapshot or self._advances_unsettled_point()
        encoded = await asyncio.to_thread(encode_mirror_sections, sections)
        return [WalSection(name, raw, is_change) for name, raw in encoded.items()]

    def _advances_unsettled_point(self) -> bool:
        """Return whether the cut advances a point that has not passed the last change in the newest object."""
        settled_ms = max(self._changed_ms, self._reporter.commits.changed_ms) + _SETTLE_MS
        logged = self._logged.list_times()
        proposed = self._proposed.list_times()
        return any(logged.get(key, 0) < min(time_ms, settled_ms) for key, time_ms in proposed.items())

    def on_confirmed(self, position: WalPosition | None) -> None:
        """Record that the proposed cut is in the bucket. *position* is None if the cut needed no object."""
        if position is not None:
            self._logged = self._proposed
            self._needed = position
        self._reporter.wal.confirm(self._proposed.state, self._proposed.points, self._logged.commits)

    # --- releasing the newest object ---------------------------------------------------------------------------------
    def holds(self, position: WalPosition) -> bool:
        """Return whether a recovery needs the sections of an object up to *position*, and if so, begin to end that."""
        is_needed = self._needed is not None and self._needed <= position
        if is_needed:
            self._is_release_wanted.set()
        return is_needed

    async def release_on_request(self) -> None:
        """Run until cancelled."""
        while True:
            await self._is_release_wanted.wait()
            try:
                await self._store_newest_sections()
            except (TierdError, OSError) as error:
                log.warning("cannot store the group offsets of the newest WAL object, so it is kept: %s", error)
                await asyncio.sleep(_RETRY_S)
            self._is_release_wanted.clear()

    async def _store_newest_sections(self) -> None:
        context = self._context
        position = self._needed
        sections = self._logged.sections
        if sections is None or not context.held:
            return
        async with self._metadata.lock:
            await context.blocking(partial(store_source_files, context.bucket, sections))
        is_report_written = await self._reporter.write()
        has_later_object = self._needed != position
        if is_report_written and not has_later_object:
            self._needed = None


def _list_ends(state: Mapping[PartitionId, PartitionState]) -> dict[PartitionId, int]:
    return {part: row.logged_end for part, row in state.items()}
