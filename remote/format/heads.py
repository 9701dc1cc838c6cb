"""The metadata object of each partition in the bucket, called its head. It is updated by compare-and-swap.

A head lists the partition's committed segments. It also holds what is stored nowhere else in the bucket: the log start
offset, the accepted gaps, and the leader epoch history that decides which segments are authoritative. A head may lag
behind the manifests, but is never ahead of them.
"""

import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from itertools import pairwise
from typing import Annotated, NamedTuple, Protocol, Self

from pydantic import Field

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, subtract, uncovered
from tierd.remote.crc import crc32c
from tierd.remote.errors import ClaimLost, NotFound, PreconditionFailed
from tierd.remote.format.documents import DocumentCodec, Id, NewerFormat, OnCorrupt
from tierd.remote.format.head_pages import HeadEntry, Page, paginate, parse_page
from tierd.remote.format.rewrites import RewriteState
from tierd.remote.format.version_links import VersionLink, extend_chain, start_chain
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import HeadKey, Keys
from tierd.remote.store import ObjectStore

# --- The part of a head that records why offsets are below the log start offset (PROTOCOLS.md, "Deleting"). No I/O.
# Every deletion covers all offsets below its own, so one range says which of them can be taken back.
_MAX_SPANS = 1_000
_MAX_SUPERSEDED = 32
_UNKNOWN_EPOCH = -1


class EpochSpan(NamedTuple):
    """Offsets [start, stop) of one leader epoch. Records are the same if they have the same offset and epoch."""

    start: int
    stop: int
    epoch: int


class SegmentEpochs(Protocol):
    @property
    def segment_id(self) -> Uuid: ...
    @property
    def base(self) -> int: ...
    @property
    def next_base(self) -> int: ...
    @property
    def epochs(self) -> Sequence[EpochStart]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Expiry:
    """The range of offsets, [start, stop), that only a retention limit has deleted.

    The deletion of those below is *final*.
    """

    start: int = 0
    stop: int = 0
    archived: tuple[EpochSpan, ...] = ()
    """What the expired segments had, ascending. It outlives them, and identifies objects that are put back."""
    superseded: tuple[Id, ...] = ()
    """The latest segments that others have replaced. One may have the right records, but a wrong transaction index."""

    @property
    def archived_spans(self) -> list[Span]:
        return merge_spans((span.start, span.stop) for span in self.archived)

    @property
    def holes(self) -> list[Span]:
        """The offsets after the first expired segment that expired without having been archived."""
        return uncovered(self.archived_spans, self.archived[0].start, self.stop) if self.archived else []

    def recognizes(self, segment: SegmentEpochs) -> bool:
        """Return whether *segment* has the records that expired at its offsets, apart from final ones at its start."""
        spans = _clip(_split_by_epoch(segment), self.start, segment.next_base)
        return bool(spans) and segment.segment_id not in self.superseded and all(map(self._has, spans))

    def _has(self, span: EpochSpan) -> bool:
        same_epoch = ((start, stop) for start, stop, epoch in self.archived if epoch == span.epoch)
        return covers(same_epoch, span.start, span.stop)

    def extend_to(self, offset: int) -> Self:
        return replace(self, stop=max(self.stop, offset))

    def finalize_below(self, offset: int) -> Self:
        return self._with_range(max(self.start, offset), max(self.stop, offset))

    def truncate_to(self, offset: int) -> Self:
        return self._with_range(min(self.start, offset), min(self.stop, offset))

    def fit_to(self, log_start: int, erased_to: int) -> Self:
        """Return the record that ends at *log_start*. If that has passed it, the cause is unknown and so final."""
        final_to = log_start if log_start > self.stop else erased_to
        return self.finalize_below(final_to).truncate_to(log_start)

    def add_segments(self, segments: Iterable[SegmentEpochs]) -> Self:
        return self._add_spans(span for segment in segments for span in _split_by_epoch(segment))

    def add_superseded(self, segment_ids: Iterable[Uuid]) -> Self:
        return replace(self, superseded=tuple(dict.fromkeys((*self.superseded, *segment_ids)))[-_MAX_SUPERSEDED:])

    def merge(self, other: Expiry) -> Self:
        """Combine two records of one partition, of which either may be older."""
        merged = self.finalize_below(other.start).extend_to(other.stop)
        return merged._add_spans(other.archived).add_superseded(other.superseded)

    def _with_range(self, start: int, stop: int) -> Self:
        return replace(self, start=start, stop=stop, archived=_clip(self.archived, start, stop))

    def _add_spans(self, spans: Iterable[EpochSpan]) -> Self:
        joined: list[EpochSpan] = []
        for span in sorted(_clip((*self.archived, *spans), self.start, self.stop)):
            if joined and joined[-1].epoch == span.epoch and span.start <= joined[-1].stop:
                joined[-1] = joined[-1]._replace(stop=max(joined[-1].stop, span.stop))
            else:
                joined.append(span)
        return replace(self, archived=tuple(joined[-_MAX_SPANS:]))


def _split_by_epoch(segment: SegmentEpochs) -> list[EpochSpan]:
    epochs = [entry.epoch for entry in segment.epochs] or [_UNKNOWN_EPOCH]
    changes = [entry.start for entry in segment.epochs[1:]]
    return list(map(EpochSpan, [segment.base, *changes], [*changes, segment.next_base], epochs))


def _clip(spans: Iterable[EpochSpan], start: int, stop: int) -> tuple[EpochSpan, ...]:
    clipped = (EpochSpan(max(span.start, start), min(span.stop, stop), span.epoch) for span in spans)
    return tuple(span for span in clipped if span.start < span.stop)


# --- The head itself: its fields, its encoding and its updates.
_TRIES = 5
EXPIRED_BEFORE_UPLOAD = "they expired before they were uploaded"
ALL_OFFSETS = 2**63 - 1
"""The value of `Head.compacted_below` while a topic is compacted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A range of offsets [start, stop) that is recorded as lost, so that consumers skip it."""

    start: int
    stop: int
    reason: str
    who: str = ""
    """The operator who accepted the loss, or the name of the setting that allowed it."""
    accepted_ms: int | None = None
    purged_by: str | None = None
    """The group that had consumed and purged these records of its repartition topic. They are then no loss."""
    not_before_ms: int | None = None
    """For purged records, the partition's last recovery point before them. A cut up to that time needs none of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingDelete:
    """A delayed deletion of expired segments.

    The objects of the segments that end at or below *stop*, and that no earlier item covers, stay until *due_ms*.
    """

    stop: int
    due_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadFields:
    """The fields of a `Head` other than its entries."""

    topic: str
    topic_id: Id
    partition: int
    epoch: int
    """The writer's leader epoch. A segment of an older epoch is authoritative only if it is in `entries`."""
    incarnation: Id
    """A random id of the daemon run that wrote this head."""
    updated_ms: int
    lineage: tuple[EpochStart, ...] = ()
    """The partition's leader epochs and their start offsets."""
    log_start: int = 0
    copied_to: int | None = None
    """The end offset of the last segment ever committed, or None if there has been none."""
    node: int | None = None
    """In watch mode, the id of the writer's Kafka broker; `epoch` is then Kafka's leader epoch. None in own mode."""
    begun_at: int | None = None
    """In watch mode, the log start offset before retention first moved it. A replica may have earlier offsets."""
    gaps: tuple[Gap, ...] = ()
    lost: tuple[tuple[int, int], ...] = ()
    """Ranges [start, stop) that the local log lost before they were uploaded. A segment may still span them."""
    purged_to: int = 0
    """For a repartition topic, the last known log start offset in Kafka. The archive keeps the records below it."""
    pending_deletes: tuple[PendingDelete, ...] = ()
    """The deadlines of the segments below the log start offset, ascending. They only affect messages."""
    expiry: Expiry | None = None
    """Why the offsets below the log start offset are deleted. None if that is unknown, which makes it final."""
    kept_from: int | None = None
    """The deletes of the listed segments from this offset to the log start offset are cancelled."""
    compacted_below: int | None = None
    """Compaction may have removed records below this offset, and none at or above it. None: unknown."""
    erased_to: int = 0
    """`tierd erase` has erased the offsets below this one. This partition never serves or stores them again.

    Every write keeps it, and keeps `log_start` at or above it.
    """
    erased_epoch: int | None = None
    """In watch mode, Kafka's leader epoch at the erasure. A later one that starts below `erased_to` reuses offsets."""
    erased_epoch_end: int | None = None
    """The records of `erased_epoch` and earlier epochs are erased only below this offset. None: below `erased_to`."""
    erased_before_epoch: int = 0
    """In watch mode, the records of earlier leader epochs are erased at any offset, as in discarded pins."""
    erased_all: bool = False
    """Kafka has deleted the erased topic, so the offsets from `erased_to` on, which pins may have, are erased too.

    A writer outside watch mode clears it, because a recovered topic accepts new records.
    """
    filling: tuple[int, int] | None = None
    """In watch mode, the offset and leader epoch of the last record that a non-leader has begun to append."""
    ended_at: int | None = None
    """In watch mode, the end offset of a partition that Kafka has deleted, once it is known or reported as unknown."""
    ended_ms: int | None = None
    """When a node first recorded `ended_at`. Without it, `updated_ms` is the bound."""
    may_end_later: bool = False
    """Whether only followers have recorded `ended_at`, and the later offsets are not reported as unverified yet."""
    rewrites: RewriteState | None = None
    """How far the segments are merged and compacted. None if an earlier release may have uploaded any of them."""
    pages: tuple[Page, ...] = field(default=(), compare=False)
    """The pages that hold the older entries. `update_head` sets this field."""
    link: VersionLink | None = field(default=None, compare=False)
    """The head that this one replaced. `update_head` sets this field. None from release 0.2.0."""

    @property
    def end_offset(self) -> int:
        """The offset at which the archive ends. It is never below the log start offset."""
        return max(self.copied_to or 0, self.log_start)

    @property
    def has_rewritten(self) -> bool:
        return self.rewrites is not None and self.rewrites.has_rewritten

    @property
    def stored_from(self) -> int:
        """The offset from which the listed segments are not pending deletion."""
        return self.log_start if self.kept_from is None else min(self.kept_from, self.log_start)

    @property
    def expired_gaps(self) -> tuple[Gap, ...]:
        """The offsets that a reader which includes deletions skips with a note, like accepted gaps."""
        holes = () if self.expiry is None else self.expiry.holes
        return tuple(Gap(start=start, stop=stop, reason=EXPIRED_BEFORE_UPLOAD) for start, stop in holes)

    @property
    def purged_spans(self) -> tuple[tuple[int, int], ...]:
        return tuple((gap.start, gap.stop) for gap in self.gaps if gap.purged_by is not None)

    @property
    def released_to(self) -> int:
        """The offset below which data has been released for deletion."""
        return max(self.erased_end, 0 if self.log_start == self.begun_at else self.log_start)

    @property
    def erased_end(self) -> int:
        """The offset below which watch mode stores nothing."""
        return ALL_OFFSETS if self.erased_all else self.erased_to

    def find_deleted_tail(self, archived_to: int) -> tuple[int, int] | None:
        """Return the offsets from *archived_to* on that the partition had when Kafka deleted it, unless erased."""
        if self.erased_all or self.ended_at is None or self.ended_at <= archived_to:
            return None
        return archived_to, self.ended_at


@dataclass(frozen=True, slots=True, kw_only=True)
class Head(HeadFields):
    """A partition's metadata object, with its committed segments, log start offset, gaps and leader epochs.

    It is stored as `tierd/partitions/<topic>-<id>/<partition>.json`.
    """

    entries: tuple[HeadEntry, ...] = ()
    """All committed segments in offset order. The stored object has only those that follow its pages."""
    omitted_pages: Annotated[tuple[Page, ...], Field(exclude=True)] = ()
    """The pages whose entries are left out of `entries`, because they are not needed. It is not stored."""

    @property
    def entry_count(self) -> int:
        return len(self.entries) + sum(page.entries for page in self.omitted_pages)

    def names(self, segment_id: Uuid) -> bool:
        """Return whether the head lists the segment *segment_id*."""
        return any(entry.segment_id == segment_id for entry in self.entries)


@dataclass(frozen=True, slots=True)
class StoredHead:
    """A head and the ETag needed to update it."""

    head: Head
    etag: str


class CorruptPageOfRequiredHead(CorruptFile):
    """A reader may rebuild this page or do without it. If it would have to ignore the head, it raises *refusal*."""

    def __init__(self, cause: CorruptFile, refusal: TierdError) -> None:
        super().__init__(cause.where, cause.position, cause.reason)
        self.refusal = refusal


HEAD = DocumentCodec(Head, needs_version_two=lambda head: head.has_rewritten)


PageTest = Callable[[Page], bool]


def read_head(
    store: ObjectStore, keys: Keys, topic: str, topic_id: Uuid, partition: int, *, omits: PageTest = lambda page: False
) -> StoredHead | None:
    """Return the partition's head and its ETag, or None if it has none. Raise CorruptFile or NewerFormat."""
    return _to_stored_head(*load_head(store, keys, keys.head(topic, topic_id, partition), omits=omits))


def load_head(
    store: ObjectStore,
    keys: Keys,
    key: str,
    on_rotten: OnCorrupt | None = None,
    *,
    omits: PageTest = lambda page: False,
) -> tuple[Head | None, str | None]:
    """Read a head like `DocumentCodec.now`, and add the entries of its pages, except those that *omits* selects.

    A missing or corrupt page makes the head corrupt.
    """

    def add_pages(head: Head) -> Head:
        omitted = tuple(filter(omits, head.pages))
        older = [entry for page in head.pages if page not in omitted for entry in read_page(store, keys, head, page)]
        return replace(head, entries=(*older, *head.entries), omitted_pages=omitted) if head.pages else head

    return load_head_as(store, key, add_pages, on_rotten)


def with_omitted_entries(store: ObjectStore, keys: Keys, head: Head) -> Head:
    """Return *head* with the entries of its `omitted_pages`. Raise CorruptFile or NewerFormat."""
    older = (entry for page in head.omitted_pages for entry in read_page(store, keys, head, page))
    return replace(head, entries=tuple(sorted((*older, *head.entries), key=lambda entry: entry.base)), omitted_pages=())


def load_head_as[T](
    store: ObjectStore, key: str, convert: Callable[[Head], T], on_rotten: OnCorrupt | None = None
) -> tuple[T | None, str | None]:
    """Like `load_head`, but return `convert(stored object)`, which may call `read_page` and may run several times."""
    head, etag = HEAD.now(store, key, on_rotten)
    while head is not None:
        try:
            return convert(head), etag
        except NewerFormat:
            raise
        except CorruptFile as error:
            failed, failed_etag = head, etag
            head, etag = HEAD.now(store, key, on_rotten)
            if etag != failed_etag:
                continue  # the head was replaced, and its old page was swept
            if isinstance(error, CorruptPageOfRequiredHead):
                raise error.refusal from error
            if on_rotten is None:
                raise
            on_rotten(HEAD.encode(failed), str(error))
            return None, etag
    return None, etag


def read_page(store: ObjectStore, keys: Keys, head: Head, page: Page) -> tuple[HeadEntry, ...]:
    """Return the entries in one of the head's pages. Raise CorruptFile or NewerFormat."""
    key = page_key(keys, head, page)
    return parse_page(download_page(store, key), page, key)


def download_page(store: ObjectStore, key: str) -> bytes:
    try:
        return store.get(key)
    except NotFound as error:
        raise describe_missing_page(key) from error


def describe_missing_page(key: str) -> CorruptFile:
    return CorruptFile(key, 0, "this page of the partition's segment list is missing")


def _write_pages(store: ObjectStore, keys: Keys, head: Head, old: Sequence[Page]) -> Iterator[Page]:
    for page, raw in paginate(head.entries, old, lambda: Uuid(os.urandom(16))):
        if raw is not None:
            store.put(page_key(keys, head, page), raw, crc32c=crc32c(raw))
        yield page


def page_key(keys: Keys, head: Head, page: Page) -> str:
    return keys.page(head.topic, head.topic_id, head.partition, page.start, page.stop - 1, page.page_id)


def list_replaced_pages(keys: Keys, old_pages: Iterable[Page], head: Head) -> list[str]:
    """Return the keys of those *old_pages* that *head* no longer has."""
    current = {page.page_id for page in head.pages}
    return [page_key(keys, head, page) for page in old_pages if page.page_id not in current]


def update_head(
    store: ObjectStore,
    keys: Keys,
    change: Callable[[Head | None], Head],
    *,
    topic: str,
    topic_id: Uuid,
    partition: int,
    known: StoredHead | None = None,
    is_absent: bool = False,
    on_rotten: OnCorrupt | None = None,
    omits: PageTest = lambda page: False,
) -> StoredHead:
    """Store `change(current head)` by compare-and-swap, and return the stored head. *change* may run several times.

    The caller must first check its claim (`claims.check_not_fenced`). The first attempt needs no GET if *known*, the
    result of the previous update, is given, or if the head *is_absent* as far as the caller knows. A corrupt head is
    replaced after *on_rotten* returns; without *on_rotten*, CorruptFile is raised. Raise ClaimLost if the stored head
    was written by a later epoch. The `omitted_pages` of the new head are kept as they are.
    """
    key = keys.head(topic, topic_id, partition)
    stored, etag = known, None if known is None else known.etag
    refused_etags: set[str | None] = set()
    for attempt in range(_TRIES):
        if attempt or not (is_absent or etag):
            head, etag = load_head(store, keys, key, on_rotten, omits=omits)
            stored = _to_stored_head(head, etag)
        new = change(stored.head if stored else None)
        if stored is not None and new == stored.head:
            return stored
        try:
            return _put_head(store, keys, key, new, old=stored.head if stored else None, etag=etag)
        except PreconditionFailed:
            refused_etags.add(etag)
    if len(refused_etags) == 1:  # the head has not changed, so there is no evidence of another writer
        raise RemoteUnavailable(
            f"{key}: the server keeps refusing a conditional write although the ETag is unchanged; "
            "run `tierd doctor` to check its support for If-Match"
        )
    raise ClaimLost(f"{key}: another writer keeps changing this object")


def _put_head(store: ObjectStore, keys: Keys, key: str, new: Head, *, old: Head | None, etag: str | None) -> StoredHead:
    if old is not None and _fences(old, new):
        raise ClaimLost(f"{key} was written by another owner (epoch {old.epoch}; this daemon has epoch {new.epoch})")
    new = with_erased_to(
        new, old.erased_to if old else 0, erased_all=bool(old and old.erased_all and new.node is not None)
    )
    new = with_fitted_expiry(new)
    built = list(_write_pages(store, keys, new, old.pages if old else ()))
    link = extend_chain(old.link, etag) if old and etag else start_chain(etag)
    new = replace(new, link=link, pages=tuple(sorted((*new.omitted_pages, *built), key=lambda page: page.start)))
    newest = replace(new, entries=new.entries[sum(page.entries for page in built) :])
    return StoredHead(new, HEAD.put(store, key, newest, if_none_match=etag is None, if_match=etag).etag)


def with_erased_to(head: Head, offset: int, *, erased_all: bool = False) -> Head:
    """Return *head* with `erased_to` and the log start offset raised to at least *offset*."""
    erased_to = max(head.erased_to, offset)
    head = replace(head, erased_to=erased_to, erased_all=head.erased_all or erased_all)
    if not erased_to or head.log_start > erased_to:
        return head
    # Without `begun_at`, a release that does not know `erased_to` treats the offsets as expired.
    return replace(head, log_start=erased_to, begun_at=None, copied_to=max(head.copied_to or 0, erased_to))


def with_expired(head: Head, log_start: int, segments: Iterable[SegmentEpochs]) -> Head:
    """Return *head* with the record that a retention limit has deleted the part of *segments* below *log_start*."""
    expiry = head.expiry or Expiry(start=head.log_start, stop=head.log_start)
    return replace(head, expiry=expiry.extend_to(log_start).add_segments(segments))


def with_fitted_expiry(head: Head) -> Head:
    """Return *head* with `expiry` and `kept_from` limited by its log start offset and its erasure."""
    if head.expiry is None:
        return head
    expiry = head.expiry.fit_to(head.log_start, head.erased_end)
    kept_from = max(head.stored_from, expiry.start)
    return replace(head, expiry=expiry, kept_from=kept_from if kept_from < head.log_start else None)


def _fences(stored: Head, new: Head) -> bool:
    """Return whether the writer of *stored* fences the writer of *new*.

    Kafka's leader epochs (watch mode) and tierd's own are not comparable. Whether a writer may use a bucket of the
    other mode is checked earlier (PROTOCOLS.md, "Claims and fencing"). In watch mode, each epoch has only one leader.
    """
    if stored.node is None or new.node is None:
        return stored.node is new.node and stored.epoch > new.epoch
    return stored.epoch > new.epoch or (stored.epoch == new.epoch and stored.node != new.node)


def _to_stored_head(head: Head | None, etag: str | None) -> StoredHead | None:
    return None if head is None or etag is None else StoredHead(head, etag)


def list_heads(store: ObjectStore, keys: Keys) -> list[HeadKey]:
    """Return the parsed key of every head in the bucket."""
    parsed = (keys.parse(info.key) for info in store.list(keys.partitions_folder))
    return [key for key in parsed if isinstance(key, HeadKey)]


# --- The one account of a partition's missing offsets: which are recorded as lost, and in which state. No I/O.
# A reader supplies the holes that it has found, and reports the losses that it gets back. Unverified ranges and
# displaced records are not known losses, so they are kept elsewhere.
#
# `tests/e2e/test_readers_agree.py` compares the readers' records, ranges and these exit codes:
#
# | State              | In the head           | Ended by                | cat, export | ls | replay, restore, verify |
# |--------------------|-----------------------|-------------------------|-------------|----|-------------------------|
# | Unaccepted         | `lost`, or not at all | A repair, `gaps accept` | 1           | 1  | 1                       |
# | Accepted           | `gaps`                | Retention               | 1           | 1  | 0                       |
# | Purged             | `gaps`, `purged_by`   | Retention               | 1           | 0  | 0, or 1 if a recovered  |
# |                    |                       |                         |             |    | group needs it          |
# | Deleted, no upload | `expiry`              | The delete delay        | 1           | 1  | 0                       |
#
# The records before a gap whose transaction is open there are accepted together with the gap's first offset.
class LossState(Enum):
    """The state of a missing offset. If several states apply to an offset, the first one counts."""

    PURGED = auto()
    """An application had consumed and purged the records before they were archived."""
    EXPIRED = auto()
    """Retention deleted them before they were uploaded. Only a reader that includes deleted records meets them."""
    ACCEPTED = auto()
    UNACCEPTED = auto()

    @property
    def is_accepted(self) -> bool:
        """Whether no later read is expected to return the records."""
        return self is not LossState.UNACCEPTED


class Loss(NamedTuple):
    """Missing offsets [start, stop) that have the same state."""

    start: int
    stop: int
    state: LossState


@dataclass(frozen=True)
class LossMap:
    """What is recorded about the missing offsets of one partition."""

    gaps: tuple[Gap, ...] = ()
    """The accepted and the purged ranges, ascending."""
    never_uploaded: tuple[Span, ...] = ()
    """The ranges that the local log had lost before their upload."""
    expired: tuple[Gap, ...] = ()

    @classmethod
    def of(cls, head: HeadFields | None) -> LossMap:
        return cls() if head is None else cls(head.gaps, head.lost, head.expired_gaps)

    @cached_property
    def gap_spans(self) -> tuple[Span, ...]:
        return _to_spans(self.gaps)

    @cached_property
    def purged(self) -> tuple[Gap, ...]:
        return tuple(gap for gap in self.gaps if gap.purged_by is not None)

    @cached_property
    def purged_spans(self) -> tuple[Span, ...]:
        return _to_spans(self.purged)

    @cached_property
    def recorded(self) -> tuple[Span, ...]:
        """The offsets that are missing even if a segment spans them, ascending."""
        return tuple(merge_spans([*self.never_uploaded, *self.gap_spans]))

    def find_state(self, offset: int) -> LossState:
        """Return the state of an offset that is missing."""
        for state, spans in self._spans_by_state.items():
            at = bisect_right(spans, offset, key=lambda span: span[0])
            if at and offset < spans[at - 1][1]:
                return state
        return LossState.UNACCEPTED

    def classify(self, start: int, stop: int) -> list[Loss]:
        """Split the missing offsets [start, stop) by state."""
        inside = (span for spans in self._spans_by_state.values() for span in intersect(spans, start, stop))
        bounds = sorted({start, stop, *(offset for span in inside for offset in span)})
        losses: list[Loss] = []
        for first, end in pairwise(bounds):
            state = self.find_state(first)
            is_continuation = bool(losses) and losses[-1].state is state
            losses.append(Loss(losses.pop().start if is_continuation else first, end, state))
        return losses

    def classify_transaction(self, start: int, stop: int, gap_start: int | None) -> list[Loss]:
        """Split the records [start, stop) of a transaction with an unknown outcome by state.

        *gap_start* is the first missing offset at which the transaction is open, if there is one. Once that offset is
        accepted, no read will find the outcome, so the records are accepted with it.
        """
        if gap_start is not None and (state := self.find_state(gap_start)).is_accepted:
            return [Loss(start, stop, state)]
        return self.classify(start, stop)

    def list_losses(self, selected: Span, holes: Iterable[Span] = ()) -> list[Loss]:
        """Return the *selected* offsets that are recorded as lost or are in one of the *holes*, ascending."""
        missing = merge_spans(intersect([*holes, *self.recorded], *selected))
        return [loss for span in missing for loss in self.classify(*span)]

    def list_unaccepted(self, missing: Iterable[Span]) -> list[Span]:
        return subtract(missing, [span for spans in self._spans_by_state.values() for span in spans])

    def list_reasons(self, start: int, stop: int) -> list[str]:
        """Return why the offsets in [start, stop) were accepted."""
        return [gap.reason for gap in (*self.gaps, *self.expired) if gap.start < stop and start < gap.stop]

    @cached_property
    def _spans_by_state(self) -> dict[LossState, list[Span]]:
        return {
            LossState.PURGED: merge_spans(self.purged_spans),
            LossState.EXPIRED: merge_spans(_to_spans(self.expired)),
            LossState.ACCEPTED: merge_spans(self.gap_spans),
        }


def _to_spans(gaps: Iterable[Gap]) -> tuple[Span, ...]:
    return tuple((gap.start, gap.stop) for gap in gaps)
