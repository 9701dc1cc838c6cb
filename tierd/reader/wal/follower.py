"""Keeps a view of the write-ahead log up to date for archive mode, and downloads each record about once. Blocking.

Each refresh builds a new view, but converts only what the previous one lacks: a partition's converted segments are
kept for as long as they continue its uploaded ones. After an upload, the rest of the partition is converted again,
from the objects that can have it. Whatever is unusual, such as a loss, a hole or a new run, is converted from scratch.
"""

import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import intersect
from tierd.reader.catalog.segment_loader import row_from_head
from tierd.reader.wal.conversion import convert_wal
from tierd.reader.wal.converted import ConvertedPartition, WalConversion
from tierd.reader.wal.plan import PartitionPlan, WalChanged, WalPlan, retry_if_changed
from tierd.reader.wal.tail import has_wal
from tierd.reader.wal.view import build_view, list_segment_objects
from tierd.reader.wal.view_scope import UNREADABLE_WAL, StoredLogCache, ViewScope, WalView
from tierd.remote.object_keys import SegmentName, WalPosition
from tierd.remote.store import ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.overlay import LocalObject, OverlayStore
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.fs.temporary_directories import open_scratch_directory


@dataclass(frozen=True, slots=True)
class _Followed:
    """A partition that the last refresh has converted without anything unusual."""

    converted: ConvertedPartition
    epoch: int
    """The newest claim at that time."""
    later_objects: Mapping[int, WalPosition]
    """By an earlier end offset, the position before which no object has later offsets."""


class WalFollower:
    """`bucket` is thread-safe, and shows the latest view. Only one refresh may run at a time. Close it afterwards."""

    def __init__(self, bucket: Bucket, parent: Path, disk: Disk) -> None:
        """The converted segments are kept in a scratch directory in *parent*."""
        self.plain = bucket
        self._store = ReadOnlyStore(bucket.store)
        self.bucket = replace(bucket, store=self._store)
        self.error: str | None = None
        """Why the view may lack records of the write-ahead log."""
        self._parent, self._disk = parent, disk
        self._resources = ExitStack()
        self._directory: Path | None = None
        self._numbers = count()
        self._partitions: Mapping[PartitionId, ConvertedPartition] = {}
        """The conversion that the view shows."""
        self._followed: dict[PartitionId, _Followed] = {}
        self._superseded: list[ConvertedPartition] = []
        """The earlier conversions, whose segments the catalog may still list."""
        self._view: ObjectStore = bucket.store
        self._cache = StoredLogCache(bucket)

    def close(self) -> None:
        self._resources.close()

    @contextmanager
    def refreshing(self, suspect: Iterable[PartitionId] | None = None) -> Iterator[None]:
        """Show a new view, for a scan in the block. The earlier segments stay readable until a scan has succeeded.

        The segments of the *suspect* partitions are listed again even if nothing shows a change; by default, all.
        If the WAL is unreadable, the last view stays, because an end offset that falls would reset consumers.
        Raise RemoteUnavailable.
        """
        if suspect is None:
            self._cache = StoredLogCache(self.plain)
        self._cache.forget(suspect or ())
        try:
            self._refresh()
        except (*UNREADABLE_WAL, DiskFull, OSError, WalChanged) as error:
            self.error = f"cannot read the write-ahead log, so the newest records are not served: {error}"
        yield
        self._store.plain = self._view
        self._delete_unused_files()

    def _refresh(self) -> None:
        partitions: Mapping[PartitionId, ConvertedPartition] = {}
        view, self.error = self.plain, None
        if has_wal(self.plain):
            built, conversion = retry_if_changed(self._build_view)
            view, partitions = built.bucket, conversion.partitions
            self.error = next(iter(built.report.failures), None) if built.report else None
            self._followed = dict(self._list_followed(conversion))
        else:
            self._followed = {}
        self._superseded += self._partitions.values()
        self._partitions, self._view = partitions, view.store
        self._store.plain = OverlayStore(view.store, (), unlisted=self._list_objects(self._superseded))

    def _build_view(self) -> tuple[WalView, WalConversion]:
        try:
            return build_view(self.plain, ViewScope(), self._convert, self._cache)
        except WalChanged:
            self._cache = StoredLogCache(self.plain)
            raise

    def _convert(self, plan: WalPlan) -> WalConversion:
        remaining = {part: self._plan_remainder(plan, item) for part, item in plan.partitions.items()}
        kept = {part: self._followed[part].converted for part in remaining if self._is_continued(plan, part)}
        source = replace(self.plain, store=OverlayStore(self.plain.store, self._list_objects(kept.values())))
        with suppress(WalChanged):
            added = convert_wal(source, replace(plan, partitions=remaining), self._new_directory(), self._disk)
            if not any(item.lost and item.plan != plan.partitions[part] for part, item in added.partitions.items()):
                partitions = {
                    part: replace(
                        item,
                        plan=plan.partitions[part],
                        segments=[*(kept[part].segments if part in kept else ()), *item.segments],
                    )
                    for part, item in added.partitions.items()
                }
                return WalConversion(plan=plan, partitions=partitions, damage=added.damage)
        return convert_wal(self.plain, plan, self._new_directory(), self._disk)

    def _find_followed(self, plan: WalPlan, part: PartitionId) -> _Followed | None:
        """Return what is known of the partition, if the same run has only appended to it and uploaded it since."""
        followed, now = self._followed.get(part), plan.partitions[part]
        if followed is None or followed.epoch != _find_newest_epoch(plan) or now.holes:
            return None
        before = followed.converted.plan
        return followed if before.since == now.since and before.end <= now.end else None

    def _is_continued(self, plan: WalPlan, part: PartitionId) -> bool:
        """Return whether the converted segments are still valid. None may have deleted or erased offsets."""
        if (followed := self._find_followed(plan, part)) is None:
            return False
        before, now = followed.converted.plan, plan.partitions[part]
        is_undeleted = now.log_start <= max(before.log_start, now.stored.end)
        return is_undeleted and (before.stored.end, before.stored.gaps) == (now.stored.end, now.stored.gaps)

    def _plan_remainder(self, plan: WalPlan, item: PartitionPlan) -> PartitionPlan:
        """Return the plan of what *item* adds to the segments that are kept, as if those were uploaded."""
        if (followed := self._find_followed(plan, item.part)) is None:
            return item
        if self._is_continued(plan, item.part):
            rows = []
            for segment in followed.converted.segments:
                entry = segment.entry
                name = SegmentName(item.topic, item.part.topic_id, item.part.partition, entry.base, entry.segment_id)
                rows.append(row_from_head(self.plain.keys, name, entry))
            end = rows[-1].remote.next_base if rows else item.stored.end
            stored = replace(item.stored, end=end, segments=[*item.stored.segments, *rows])
            item = replace(item, stored=stored, added=intersect(item.added, end, item.end))
        positions = (position for end, position in followed.later_objects.items() if end <= item.stored.end)
        return replace(item, since=max([item.since, *positions]))

    def _list_followed(self, conversion: WalConversion) -> Iterator[tuple[PartitionId, _Followed]]:
        plan = conversion.plan
        following = replace(plan.tail.state_position, sequence=plan.tail.state_position.sequence + 1)
        for part, item in conversion.partitions.items():
            if item.lost or item.plan.holes or item.plan.unlogged:
                continue
            earlier = self._find_followed(plan, part)
            known = {**(earlier.later_objects if earlier else {}), plan.tail.state[part].logged_end: following}
            first = max((end for end in known if end <= item.plan.stored.end), default=0)
            needed = {end: position for end, position in known.items() if end >= first}
            yield part, _Followed(item, _find_newest_epoch(plan), needed)

    def _list_objects(self, partitions: Iterable[ConvertedPartition]) -> Iterator[LocalObject]:
        segments = (segment for item in partitions for segment in item.segments)
        return (item for segment in segments for item in list_segment_objects(self.plain.keys, segment, 0))

    def _new_directory(self) -> Path:
        if self._directory is None:
            self._directory = self._resources.enter_context(open_scratch_directory(self._parent))
        return self._directory / str(next(self._numbers))

    def _delete_unused_files(self) -> None:
        self._superseded = []
        segments = [segment for item in self._partitions.values() for segment in item.segments]
        used = {segment.log_path.parent for segment in segments}
        for conversion in self._directory.iterdir() if self._directory else ():
            folders = set(conversion.iterdir())
            for unused in folders - used if folders & used else [conversion]:
                shutil.rmtree(unused, ignore_errors=True)


def _find_newest_epoch(plan: WalPlan) -> int:
    return max((claim.epoch for claim in plan.claims), default=-1)
