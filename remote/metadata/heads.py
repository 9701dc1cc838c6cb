"""The metadata object of each partition in the bucket, called its head. It is updated by compare-and-swap.

A head lists the partition's committed segments. It also holds what is stored nowhere else in the bucket: the log start
offset, the accepted gaps, and the leader epoch history that decides which segments are authoritative. A head may lag
behind the manifests, but is never ahead of them.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated

from pydantic import Field

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.errors import ClaimLost, NotFound, PreconditionFailed
from tierd.remote.metadata.expiry import Expiry, SegmentEpochs
from tierd.remote.metadata.head_pages import HeadEntry, Page, paginate, parse_page
from tierd.remote.metadata.json_document import DocumentCodec, Id, NewerFormat, OnCorrupt
from tierd.remote.metadata.version_links import VersionLink, extend_chain, start_chain
from tierd.remote.object_keys import HeadKey, Keys
from tierd.remote.segment.epoch_start import EpochStart
from tierd.remote.store import ObjectStore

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
    pages: tuple[Page, ...] = field(default=(), compare=False)
    """The pages that hold the older entries. `update_head` sets this field."""
    link: VersionLink | None = field(default=None, compare=False)
    """The head that this one replaced. `update_head` sets this field. None from release 0.2.0."""

    @property
    def end_offset(self) -> int:
        """The offset at which the archive ends. It is never below the log start offset."""
        return max(self.copied_to or 0, self.log_start)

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


HEAD = DocumentCodec(Head)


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
