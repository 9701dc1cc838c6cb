"""What the objects of one partition of an archive come to: rows for readers, and what clients are shown. Blocking."""

import json
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.spans import Awaited, Span, runs, uncovered
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived
from tierd.remote.heads import Head
from tierd.remote.keys import ObjectKind, SegmentName
from tierd.remote.manifest import EpochStart, parse_manifest
from tierd.remote.open import Bucket
from tierd.remote.pages import HeadEntry
from tierd.remote.view import ArchivedPartition, RemotePartition
from tierd.storage.epochs import parse_epochs
from tierd.storage.snapshot import open_transactions, parse_snapshot
from tierd.storage.view import Seed
from tierd.tiering.archive.lineage import belongs, holes, newest, told, without_contained
from tierd.tiering.catalog import Catalog
from tierd.tiering.choice import Lineage, RunStart, choose
from tierd.tiering.intake import Found, named_row, row_of
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import fault
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.seeds import seed_of

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Taken:
    """One partition after a look at it."""

    shown: ArchivedPartition
    newest_ms: int
    """Append time of its newest segment; 0 without any."""
    gone: tuple[Uuid, ...] = ()
    """Segments that readers no longer see."""
    rearranged: bool = False
    """Readers see other segments than before, and not only new ones at the end."""
    settled: tuple[tuple[int, int], ...] = ()
    """Offsets [start, stop) that whoever writes next will leave as they are: below log start, or in whole segments that
    the head names. Ascending."""
    head: Head | None = None
    for_now: bool = False
    """Something could not be read: the next look tries again, although the same objects are listed."""


@dataclass(frozen=True, slots=True)
class History:
    """What the newest segment tells of all before its end."""

    epochs: tuple[EpochStart, ...] = ()
    open_from: int | None = None
    """Where the oldest transaction begins that had not ended there; None: all had."""
    for_now: bool = False
    """That segment cannot be read yet: its key is missing, or it has to be thawed."""


@dataclass(frozen=True, slots=True)
class PartitionLook:
    """Takes in one partition. Any thread."""

    bucket: Bucket
    catalog: Catalog

    def take(self, part: PartitionId, listed: Sequence[Found], head: Head | None, runs: Sequence[RunStart]) -> Taken:
        """*listed*: every stem in its folder. *runs*: of the claims that name its topic. Raises RemoteUnavailable."""
        known = {row.remote.segment_id: row for row in self.catalog.segments(part)}
        rows = self._rows(listed, head, known)
        counting, history = self._counting(part, rows, head, runs)
        gone, rearranged = self._remember(part, rows, counting, known)
        broken = [found for found in listed if found.name.segment_id not in rows]
        end = self._end(broken, counting, head)
        shown = _shown(part, counting, history, head, end)
        if head is not None and head.node is not None:
            shown = replace(shown, awaited=tuple(self._awaited(shown.remote.lost, counting, head)))
        return Taken(
            shown,
            max((row.remote.append_ms for row in counting), default=0),
            gone,
            rearranged,
            () if head is None else _settled(counting, head),
            head,
            history.for_now or any(found.committed for found in broken),
        )

    def _awaited(self, lost: Sequence[Span], counting: Sequence[CatalogSegment], head: Head) -> Iterator[Awaited]:
        accepted = [(gap.start, gap.stop) for gap in head.gaps]
        for start, stop in (one for hole in lost for one in uncovered(accepted, *hole)):
            try:
                open_from = _open_from(
                    seed_of(self.bucket, [row.remote for row in counting if row.remote.base < start])
                )
            except (KeyMissing, ObjectArchived):
                open_from = None  # nobody reads that segment either
            yield Awaited(start, stop, start if open_from is None else open_from)

    def _rows(
        self, listed: Sequence[Found], head: Head | None, known: dict[Uuid, CatalogSegment]
    ) -> dict[Uuid, CatalogSegment]:
        """Segments that are whole, and ranges without records, which only a head tells."""
        named = {entry.segment_id: entry for entry in head.entries} if head else {}
        sizes = {info.key: info.size for found in listed for info in found.objects.values()}
        rows = {}
        for found in listed:
            segment_id = found.name.segment_id
            row = known.get(segment_id)
            # Of one that an earlier head named and this one does not, its manifest says who copied it.
            left_out = head is not None and row is not None and row.owner_epoch is None and segment_id not in named
            if row is None or left_out or fault(row, sizes) is not None or self._is_written_anew(row, found):
                row = row_of(self.bucket.store, self.bucket.keys, found, named)
            if row is not None:
                rows[segment_id] = row
        if head is not None:
            rows |= {entry.segment_id: self._named(head, entry) for entry in named.values() if not entry.size_bytes}
        return rows

    def _is_written_anew(self, row: CatalogSegment, found: Found) -> bool:
        """Whether somebody has put its objects there once more, as a copy of the whole bucket does, or may have moved
        it to another key."""
        log_info, indexes = found.objects[ObjectKind.LOG], found.objects[ObjectKind.INDEXES]
        if row.remote.key_id is not None and row.remote.key_id not in self.bucket.ring.ids:
            return True
        if row.remote.log_crc is not None and row.remote.indexes_crc is not None:
            return False  # the reader compares the checksums before it accepts a new ETag
        return (row.remote.log_etag or "", row.remote.indexes_etag or "") != (log_info.etag, indexes.etag)

    def _named(self, head: Head, entry: HeadEntry) -> CatalogSegment:
        name = SegmentName(head.topic, head.topic_id, head.partition, entry.base, entry.segment_id)
        return named_row(self.bucket.keys, name, entry)

    def _counting(
        self, part: PartitionId, rows: dict[Uuid, CatalogSegment], head: Head | None, runs: Sequence[RunStart]
    ) -> tuple[list[CatalogSegment], History]:
        """Ascending; and their history. What tierd wrote says itself what counts, else the epochs do."""
        if head is None and not runs:
            last = newest(rows.values())
            history = History() if last is None else self._history(part, list(rows.values()), last)
            return without_contained(row for row in rows.values() if belongs(row, history.epochs)), history
        entries = head.entries if head else ()
        # What the head names keeps its range, whole or not: nothing else stands for it.
        missing = [self._named(head, one) for one in entries if head and one.segment_id not in rows]
        lineage = Lineage.of(head, runs, (row.remote.segment_id for row in missing))
        chosen = choose([*rows.values(), *missing], lineage).counting
        counting = [row for row in chosen if row.remote.segment_id in rows]
        last = newest(row for row in counting if row.remote.size_bytes)
        return counting, History() if last is None else self._history(part, counting, last)

    def _history(self, part: PartitionId, rows: Sequence[CatalogSegment], last: CatalogSegment) -> History:
        """As *last* carries it, from log start to its end; kept, for it never changes."""
        key, segment_id = f"epochs/{part}", str(last.remote.segment_id)
        kept = json.loads(self.catalog.get(key) or "{}")
        if kept.get("segment") == segment_id and "open_from" in kept:
            return History(tuple(EpochStart(epoch, start) for epoch, start in kept["epochs"]), kept["open_from"])
        others = sorted((row.remote for row in rows if row is not last), key=lambda one: one.base)
        try:
            seed = seed_of(self.bucket, [*others, last.remote])
        except (KeyMissing, ObjectArchived) as error:
            log.warning("epochs of a partition are those of its manifests: %s", error)
            return History(told(rows), for_now=True)
        found = [(entry.epoch, entry.start_offset) for entry in parse_epochs(seed.leader_epochs)]
        open_from = _open_from(seed)
        self.catalog.put(key, json.dumps({"segment": segment_id, "epochs": found, "open_from": open_from}))
        return History(tuple(EpochStart(epoch, start) for epoch, start in found), open_from)

    def _remember(
        self,
        part: PartitionId,
        rows: dict[Uuid, CatalogSegment],
        counting: Sequence[CatalogSegment],
        known: dict[Uuid, CatalogSegment],
    ) -> tuple[tuple[Uuid, ...], bool]:
        """Let the catalog show *counting* to readers, and keep the others of *rows* out of their sight."""
        wanted = {row.remote.segment_id for row in counting}
        seen = {key: row for key, row in known.items() if row.state is CopyState.COPY_FINISHED}
        hidden = [row for key, row in known.items() if key not in seen and (key in wanted or key not in rows)]
        leaving = [row for key, row in seen.items() if key not in wanted]
        anew = [row for row in counting if _differs(row, seen.get(row.remote.segment_id))]
        aside = [row for key, row in rows.items() if key not in wanted and key not in known]
        if leaving or aside:
            self.catalog.deleting(*leaving, *aside)
        over = [*hidden, *(row for row in leaving if row.remote.segment_id not in rows)]
        if over:
            self.catalog.deleted(*over)
        new = [row for row in counting if row.remote.segment_id not in seen]
        if new or anew:
            self.catalog.finished(*new, *anew)
        end = max((row.remote.next_base for row in seen.values()), default=0)
        early = any(row.remote.base < end for row in new)
        return tuple(row.remote.segment_id for row in (*leaving, *anew)), bool(leaving) or early

    def _end(self, broken: Sequence[Found], counting: Sequence[CatalogSegment], head: Head | None) -> int:
        """The copied end: behind the last segment that was ever committed, also when its data is gone."""
        end = counting[-1].remote.next_base if counting else 0
        if head is not None:
            return max(end, head.copied_to or 0, head.log_start)
        for found in broken:
            if ObjectKind.MANIFEST in found.objects and found.name.base >= end:
                end = max(end, self._end_of(found))
        return end

    def _end_of(self, found: Found) -> int:
        key = self.bucket.keys.segment(found.name, ObjectKind.MANIFEST)
        try:
            return parse_manifest(self.bucket.store.get(key), key).next_base
        except (NotFound, CorruptFile) as error:
            log.warning("a manifest says nothing: %s", error)
            return 0


def _open_from(seed: Seed) -> int | None:
    return next((first for first, _ in open_transactions(parse_snapshot(seed.snapshot))), None)


def _settled(counting: Sequence[CatalogSegment], head: Head) -> tuple[tuple[int, int], ...]:
    named = {entry.segment_id for entry in head.entries}
    whole = [(row.remote.base, row.remote.next_base) for row in counting if row.remote.segment_id in named]
    return tuple(runs([(0, head.released_to), *whole]))


def _differs(row: CatalogSegment, seen: CatalogSegment | None) -> bool:
    return seen is not None and (seen.remote, seen.manifest_bytes) != (row.remote, row.manifest_bytes)


def _shown(
    part: PartitionId, counting: Sequence[CatalogSegment], history: History, head: Head | None, end: int
) -> ArchivedPartition:
    epochs = history.epochs
    first = counting[0].remote.base if counting else end
    log_start = first if head is None else head.log_start
    here = [row.remote for row in counting if row.remote.next_base > log_start]
    remote = RemotePartition(
        id=part,
        start=here[0].base if here else None,
        copied_to=end if counting or end else None,
        log_start=log_start,
        size_bytes=sum(one.size_bytes for one in here),
        leader_epoch=epochs[-1].epoch if epochs else None,
        lost=tuple(holes(counting, log_start, end)),
    )
    readable_to = max(here[-1].next_base, log_start) if here else log_start
    return ArchivedPartition(
        remote=remote,
        log_start=log_start,
        readable_to=readable_to,
        log_end=end,
        epochs=epochs,
        open_from=history.open_from,
    )
