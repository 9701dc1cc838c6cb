"""The state of a verification: its checkpoint file, its budget, and what the local catalog expects."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import StartRefused
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.config.times import describe_as_of
from tierd.reader.catalog.catalog import HELD_EPOCH, Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.segment_queries import MAX_OFFSET
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.listing.folders import PartitionKey
from tierd.reader.verify.findings import Finding, FindingKind, RangeVerdict, Verdict, worst_verdict
from tierd.remote.errors import RequestRefused
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.format.heads import Head
from tierd.remote.object_keys import MAX_PROGRESS_BYTES, WAL_START, WalPosition
from tierd.remote.store import ObjectInfo, ObjectStore, UploadInfo
from tierd.remote.wrappers.read_only import ReadOnlyStore

if TYPE_CHECKING:
    from tierd.reader.verify.listing import BucketListing


# --- The verification checkpoint: a file with the progress and results so far, from which the next run resumes.
@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionReport:
    """The results for the part of a partition that has been verified."""

    topic: str
    topic_id: Id
    partition: int
    log_start: int | None
    copied_to: int | None
    segments: int
    """The number of authoritative segments."""
    looked_into: int
    """The number of segments that were checked individually. The others were not in the sample."""
    ranges: tuple[RangeVerdict, ...]

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(offsets.verdict for offsets in self.ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """The resume position. Earlier partitions, and this one's segments before *offset*, have been verified."""

    topic: str
    topic_id: Id
    partition: int
    offset: int
    looked_into: int = 0
    findings: tuple[Finding, ...] = ()


AFTER_PARTITIONS = PartitionKey("~", Uuid(bytes(16)), 0)
"""The position of the cursor while the WAL is verified. It sorts after every partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalPartitionCursor:
    topic: str
    topic_id: Id
    partition: int
    since: WalPosition
    expected: tuple[tuple[int, int], ...]
    """The offsets that only the WAL had when the pass reached it."""
    found: tuple[tuple[int, int], ...] = ()

    @property
    def key(self) -> PartitionKey:
        return PartitionKey(self.topic, self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class WalCursor:
    """The WAL objects that follow *after*, up to *last*, remain to be verified."""

    after: WalPosition = WAL_START
    last: WalPosition
    partitions: tuple[WalPartitionCursor, ...]
    damage: tuple[tuple[WalPosition, str], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyCheckpoint:
    """The state of one pass over a bucket. *turn* numbers the passes from 0, and each uses a different sample."""

    url: str
    deep: bool
    percent: float
    turn: int = 0
    started_ms: int = 0
    """When the first run of the pass started. 0 if it was that of an earlier release."""
    requests: int = 0
    bytes: int = 0
    reports: tuple[PartitionReport, ...] = ()
    cursor: Cursor | None = None
    """Where the next run resumes. None if the pass is complete or has not started."""
    has_kinds: bool = False
    """False in a file of release 0.2.0 or earlier, whose findings have only their text."""
    as_of_ms: int | None = None
    wal: WalCursor | None = None


CHECKPOINT = DocumentCodec(VerifyCheckpoint, MAX_PROGRESS_BYTES)
_OLD_TEXTS = {
    "not checked: ": FindingKind.NOT_CHECKED,
    "their loss was recorded when": FindingKind.RECORDED_LOSS,
    "no transaction index lists it": FindingKind.UNINDEXED_TRANSACTION,
}


def load_checkpoint(path: Path) -> VerifyCheckpoint | None:
    """Return None if there is no checkpoint. Raises CorruptFile."""
    try:
        checkpoint = CHECKPOINT.load(path)
    except FileNotFoundError:
        return None
    return checkpoint if checkpoint.has_kinds else _add_kinds(checkpoint)


def _add_kinds(old: VerifyCheckpoint) -> VerifyCheckpoint:
    def convert(report: PartitionReport) -> PartitionReport:
        ranges = (
            replace(item, kinds=tuple(dict.fromkeys(map(_infer_old_kind, item.reasons)))) for item in report.ranges
        )
        return replace(report, ranges=tuple(ranges))

    cursor = old.cursor
    if cursor is not None:
        findings = (replace(finding, kind=_infer_old_kind(finding.reason)) for finding in cursor.findings)
        cursor = replace(cursor, findings=tuple(findings))
    return replace(old, reports=tuple(map(convert, old.reports)), cursor=cursor)


def _infer_old_kind(reason: str) -> FindingKind:
    return next((kind for text, kind in _OLD_TEXTS.items() if text in reason), FindingKind.OTHER)


def save_checkpoint(disk: Disk, path: Path, checkpoint: VerifyCheckpoint) -> None:
    write_atomically(disk, path, CHECKPOINT.encode_within_limits(replace(checkpoint, has_kinds=True), str(path)))


def starting_checkpoint(
    saved: VerifyCheckpoint | None, fresh: VerifyCheckpoint, *, start_over: bool
) -> VerifyCheckpoint:
    """Resume the *saved* pass if it has the same parameters and is unfinished; otherwise start the next one. With
    *start_over*, an unfinished pass starts again from the beginning.

    Raise StartRefused if an unfinished pass has read the bucket as of another time.
    """
    same = saved is not None and (saved.url, saved.deep, saved.percent) == (fresh.url, fresh.deep, fresh.percent)
    if saved is None or not same:
        return fresh
    if saved.as_of_ms != fresh.as_of_ms:
        if saved.cursor is not None and not start_over:
            raise StartRefused(f"the saved run was started {describe_as_of(saved.as_of_ms)}: repeat it, or add --anew")
        return fresh
    if saved.cursor is not None and not start_over:
        return saved
    turn = saved.turn if saved.cursor is not None else saved.turn + 1
    return replace(fresh, turn=turn)


# --- Counts the requests and bytes of a verification, and limits them to a budget.
_PAGE = 1000
"""The number of keys in one LIST response."""


@dataclass(frozen=True, slots=True)
class Cost:
    """A number of requests and downloaded object bytes. A listing takes one request per 1,000 keys."""

    requests: int = 0
    bytes: int = 0

    def plus(self, other: Cost) -> Cost:
        return Cost(self.requests + other.requests, self.bytes + other.bytes)

    def times(self, factor: int) -> Cost:
        return Cost(self.requests * factor, self.bytes * factor)


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits of one run. None means unlimited."""

    requests: int | None = None
    bytes: int | None = None
    is_open: Callable[[], bool] = lambda: True
    """Returns whether time remains."""

    def allows(self, cost: Cost) -> bool:
        requests = self.requests is None or cost.requests <= self.requests
        return requests and (self.bytes is None or cost.bytes <= self.bytes) and self.is_open()


class CountedStore(ReadOnlyStore):
    """A read-only wrapper that counts the requests to *plain*. Thread-safe."""

    def __init__(self, plain: ObjectStore) -> None:
        super().__init__(plain)
        self._lock = threading.Lock()
        self._cost = Cost()

    def refused(self, what: str) -> RequestRefused:
        return RequestRefused(what, "ReadOnly", "verification never writes to the bucket")

    @property
    def cost(self) -> Cost:
        return self._cost

    def charge(self, cost: Cost) -> None:
        with self._lock:
            self._cost = self._cost.plus(cost)

    def _count(self, size_bytes: int = 0) -> None:
        self.charge(Cost(1, size_bytes))

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        self._count()
        data = self.plain.get(key, start, stop, if_match=if_match)
        self.charge(Cost(0, len(data)))
        return data

    def pieces[Item](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], Item], *, if_match: str | None = None
    ) -> Item:
        self._count(stop - start)
        return self.plain.pieces(key, start, stop, use, if_match=if_match)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        info, data = self.plain.get_with_info(key)
        self._count(len(data))
        return info, data

    def head(self, key: str) -> ObjectInfo:
        self._count()
        return self.plain.head(key)

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        return self._pages(self.plain.list(prefix, start_after))

    def list_folders(self, prefix: str) -> Iterator[str]:
        return self._pages(self.plain.list_folders(prefix))

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        return self._pages(self.plain.list_uploads(prefix))

    def _pages[Item](self, items: Iterator[Item]) -> Iterator[Item]:
        self._count()
        for number, item in enumerate(items, 1):
            yield item
            if number % _PAGE == 0:
                self._count()


# --- What the catalog of a state directory expects to be in the bucket.
_LIVE = "released_ms IS NULL AND size_bytes > 0"


@dataclass(frozen=True, slots=True)
class LocalState:
    """What the local catalog expects to be in the bucket: committed offset ranges and pending topic changes.

    Read it before the bucket, because a running daemon updates the bucket first.
    """

    unwritten: Sequence[TopicState] = ()
    """Topic changes that have not reached the bucket."""
    committed: Mapping[PartitionKey, Span] = field(default_factory=dict)
    """The offsets from the first to the last loaded segment that retention has not released."""
    read_log_start: Callable[[PartitionId, int], int | None] = lambda part, head_epoch: None
    """Calls the function of that name on the catalog as it is now."""

    def check_log_start(self, key: PartitionKey, head: Head | None) -> list[Finding]:
        """Fail if the *head*, which has just been read, hides records whose deletion the catalog does not know of."""
        if head is None or key not in self.committed:
            return []
        first, end = self.committed[key]
        start, stop = max(first, head.erased_to), min(end, head.log_start)
        if start >= stop or (log_start := self.read_log_start(key.part, head.epoch)) is None or log_start >= stop:
            return []
        reason = (
            f"the head hides these records with log start offset {head.log_start}, but the local catalog has "
            f"{log_start}: the head was altered, or the state directory is an older copy; "
            "`tierd cat --include-deleted` reads them"
        )
        return [Finding(Verdict.FAILURE, max(start, log_start), stop, reason)]

    def with_committed_partitions(self, listing: BucketListing) -> BucketListing:
        """Add the partitions that have no object left in the bucket."""
        deleted = {topic_id for topic_id, file in listing.files.items() if file.deleted_ms is not None}
        partitions = {*listing.partitions, *(key for key in self.committed if key.topic_id not in deleted)}
        return replace(listing, partitions=tuple(sorted(partitions)))


def read_local_state(catalog: Catalog, *, is_owner: bool) -> LocalState:
    """Read from the catalog what the bucket is expected to contain.

    Only the owner's catalog lists what must be in the bucket. In other modes it is a cache that may be stale.
    """
    committed = {}
    for partition in catalog.partitions() if is_owner else ():
        if (live := _find_live_span(catalog, partition.part)) is not None:
            key = PartitionKey(partition.topic, partition.part.topic_id, partition.part.partition)
            committed[key] = max(live[0], partition.log_start or 0), live[1]
    return LocalState(catalog.topics(dirty=True), committed, partial(read_log_start, catalog))


def _find_live_span(catalog: Catalog, part: PartitionId) -> Span | None:
    """Return the offsets from the first to the last live segment. One that is not loaded is unknown, and is skipped."""
    start, stop = 0, MAX_OFFSET
    while start < stop:
        try:
            first = catalog.find_first(part, start, stop, _LIVE)
        except NotLoaded as error:
            start = error.page.stop
            continue
        try:
            last = catalog.find_last(part, start, stop, _LIVE)
        except NotLoaded as error:
            stop = error.page.start
            continue
        return (first[0].base, last[0].next_base) if first and last else None
    return None


def read_log_start(catalog: Catalog, part: PartitionId, head_epoch: int) -> int | None:
    """Return the log start offset that an owner records before it writes a head. None if a later owner has written."""
    row = catalog.partition(part)
    if row is None or head_epoch > int(catalog.get(HELD_EPOCH) or -1):
        return None
    return row.log_start or 0
