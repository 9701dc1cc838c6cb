"""Heads: per partition, what the bucket holds and where the log starts; one object, changed by compare-and-swap.

A head is an index of the manifests plus three facts that are nowhere else in the bucket: log start, accepted gaps, and
the epoch lineage that decides which segments count. It may lag behind the manifests, never run ahead of them.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.crc import crc32c
from tierd.remote.documents import Document, Id, NewerFormat, OnRotten
from tierd.remote.errors import ClaimLost, NotFound, PreconditionFailed, RemoteUnavailable
from tierd.remote.keys import HeadKey, Keys
from tierd.remote.manifest import EpochStart
from tierd.remote.pages import HeadEntry, Page, by_page, fold, parse_page
from tierd.remote.store import ObjectStore

_TRIES = 5
ALL_OFFSETS = 2**63 - 1
"""The value of `Head.compacted_below` while a topic is compacted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """Offsets [start, stop) that are lost, and that somebody has accepted to be."""

    start: int
    stop: int
    reason: str
    who: str = ""
    accepted_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """`tierd/partitions/<topic>-<id>/<partition>.json`."""

    topic: str
    topic_id: Id
    partition: int
    epoch: int
    """Leader epoch of the owner who wrote it. An older epoch's segment that is not in `entries` does not count."""
    incarnation: Id
    updated_ms: int
    lineage: tuple[EpochStart, ...] = ()
    """Leader epochs of the partition and where each begins."""
    log_start: int = 0
    copied_to: int | None = None
    """Offset after the last segment ever committed; None: none was."""
    node: int | None = None
    """The Kafka broker beside which it was written: `epoch` is its leader epoch then. None: the writer has the log."""
    begun_at: int | None = None
    """Beside a Kafka cluster: log start before retention has moved it. Some replica may have earlier offsets."""
    gaps: tuple[Gap, ...] = ()
    lost: tuple[tuple[int, int], ...] = ()
    """Offsets [start, stop) that the local log had lost before they were copied. A segment may still span them."""
    compacted_below: int | None = None
    """Compaction may have removed records below this offset, and none at or above it. None: unknown."""
    pages: tuple[Page, ...] = field(default=(), compare=False)
    """Where the older entries lie in the bucket; `update_head` decides that."""
    entries: tuple[HeadEntry, ...] = ()
    """Committed segments, ascending: all of them here, in the object only those behind its pages."""

    @property
    def released_to(self) -> int:
        """Nobody wants the offsets below it any more."""
        return 0 if self.log_start == self.begun_at else self.log_start

    def names(self, segment_id: Uuid) -> bool:
        """True when *segment_id* is one of the entries."""
        return any(entry.segment_id == segment_id for entry in self.entries)


@dataclass(frozen=True, slots=True)
class StoredHead:
    """A head and the ETag to change it with."""

    head: Head
    etag: str


HEAD = Document(Head)


def read_head(store: ObjectStore, keys: Keys, topic: str, topic_id: Uuid, partition: int) -> StoredHead | None:
    """None when the partition has no head. Raises CorruptFile, NewerFormat."""
    return _stored(*load_head(store, keys, keys.head(topic, topic_id, partition)))


def load_head(
    store: ObjectStore, keys: Keys, key: str, on_rotten: OnRotten | None = None, before: Head | None = None
) -> tuple[Head | None, str | None]:
    """As `Document.now`, with the entries of its pages; those that *before* had are not read again. A head whose page
    is lost or damaged is one that does not parse."""
    head, etag = HEAD.now(store, key, on_rotten)
    known = {} if before is None else by_page(before.entries, before.pages)
    while head is not None and head.pages:
        try:
            older = [one for page in head.pages for one in known.get(page) or _read_page(store, keys, head, page)]
            return replace(head, entries=(*older, *head.entries)), etag
        except NewerFormat:
            raise
        except CorruptFile as error:
            failed, failed_etag = head, etag
            head, etag = HEAD.now(store, key, on_rotten)
            if etag != failed_etag:
                continue  # a later head has other pages, and that one was swept
            if on_rotten is None:
                raise
            on_rotten(HEAD.encode(failed), str(error))
            return None, etag
    return head, etag


def _read_page(store: ObjectStore, keys: Keys, head: Head, page: Page) -> tuple[HeadEntry, ...]:
    key = _page_key(keys, head, page)
    try:
        return parse_page(store.get(key), page, key)
    except NotFound as error:
        raise CorruptFile(key, 0, "a head names this page, and it is not there") from error


def _write_pages(store: ObjectStore, keys: Keys, head: Head, old: Sequence[Page]) -> Iterator[Page]:
    for page, raw in fold(head.entries, old, lambda: Uuid(os.urandom(16))):
        if raw is not None:
            store.put(_page_key(keys, head, page), raw, crc32c=crc32c(raw))
        yield page


def _page_key(keys: Keys, head: Head, page: Page) -> str:
    return keys.page(head.topic, head.topic_id, head.partition, page.start, page.stop - 1, page.page_id)


def update_head(
    store: ObjectStore,
    keys: Keys,
    change: Callable[[Head | None], Head],
    *,
    topic: str,
    topic_id: Uuid,
    partition: int,
    known: StoredHead | None = None,
    on_rotten: OnRotten | None = None,
) -> StoredHead:
    """Write `change(head now)` by compare-and-swap; gives what is stored now. *change* may run several times.

    With *known* (what the last update gave) the first try costs no GET. Check the claim first (`owner.require_newest`).
    One that does not parse is written over as if there were none, once *on_rotten* has returned; without it
    CorruptFile is raised. Raises ClaimLost when a later epoch than that of the changed head wrote it.
    """
    key = keys.head(topic, topic_id, partition)
    stored, etag = known, None if known is None else known.etag
    refused_etags: set[str | None] = set()
    for attempt in range(_TRIES):
        if known is None or not known.etag or attempt:
            head, etag = load_head(store, keys, key, on_rotten)
            stored = _stored(head, etag)
        new = change(stored.head if stored else None)
        if stored is not None and _outranks(stored.head, new):
            raise ClaimLost(f"{key} was written by epoch {stored.head.epoch}, above our {new.epoch}")
        if stored is not None and new == stored.head:
            return stored
        new = replace(new, pages=tuple(_write_pages(store, keys, new, stored.head.pages if stored else ())))
        newest = replace(new, entries=new.entries[sum(page.entries for page in new.pages) :])
        try:
            info = HEAD.put(store, key, newest, if_none_match=etag is None, if_match=etag)
        except PreconditionFailed:
            refused_etags.add(etag)
            continue
        return StoredHead(new, info.etag)
    if len(refused_etags) == 1:  # the head has not changed, so there is no evidence of another writer
        raise RemoteUnavailable(f"{key}: the server keeps refusing a conditional write although the ETag is unchanged")
    raise ClaimLost(f"{key}: somebody else keeps writing it")


def _outranks(stored: Head, new: Head) -> bool:
    """Epochs of a Kafka cluster and those of tierd's own runs say nothing about each other: whoever may write to a
    bucket of the other kind has been found out before (remote/LAYOUT.md, "One writer"). One epoch has one leader."""
    if stored.node is None or new.node is None:
        return stored.node is new.node and stored.epoch > new.epoch
    return stored.epoch > new.epoch or (stored.epoch == new.epoch and stored.node != new.node)


def _stored(head: Head | None, etag: str | None) -> StoredHead | None:
    return None if head is None or etag is None else StoredHead(head, etag)


def list_heads(store: ObjectStore, keys: Keys) -> list[HeadKey]:
    """Which partitions have a head."""
    found = (keys.parse(info.key) for info in store.list(keys.partitions_folder))
    return [key for key in found if isinstance(key, HeadKey)]
