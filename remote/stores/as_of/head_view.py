"""Adds later erasures to the heads of an earlier time, so that no reader serves erased records.

It also adds the purged segments that a head may have lagged behind, so that readers report them as missing.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice, takewhile

from tierd.base.clock import format_timestamp
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.errors import HistoryUnavailable, NotFound, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.head_pages import HeadEntry, Page, parse_page
from tierd.remote.format.heads import (
    ALL_OFFSETS,
    CorruptPageOfRequiredHead,
    Head,
    describe_missing_page,
    page_key,
    with_erased_to,
    with_fitted_expiry,
)
from tierd.remote.format.notices import NOTICE, Notice
from tierd.remote.format.topic_files import TOPIC
from tierd.remote.format.version_links import VersionLink, find_unlinked
from tierd.remote.object_keys import HeadKey, Keys, ObjectKind, PageKey, SegmentName, SegmentObject
from tierd.remote.stores.as_of.completeness import CompletenessCheck
from tierd.remote.stores.as_of.version_index import (
    KeyState,
    VersionIndex,
    iter_key_versions,
    read_document,
    read_head_version,
)
from tierd.remote.transfer.scheduler import TransferScheduler


class HeadView:
    """Builds the heads that the as-of store serves in place of the stored ones. Thread-safe."""

    def __init__(self, index: VersionIndex, keys: Keys, transfers: TransferScheduler) -> None:
        self._index = index
        self._keys = keys
        self._transfers = transfers
        self._erasures: dict[str, tuple[ObjectVersion, Erasure]] = {}
        """By key: the newest version that was searched, and the result."""
        self._required_pages: dict[str, dict[Uuid, Page]] = {}
        """By key and page id: the pages of the served heads that hide erased records."""

    def build(self, name: HeadKey, state: KeyState, completeness: CompletenessCheck) -> Head | None:
        """Return the head to serve, or None if the stored state needs no change. Raise HistoryUnavailable."""
        erasure = self._find_erasure(state)
        erased_to = ALL_OFFSETS if erasure.erased_all else erasure.erased_to
        lag = HeadLag(self._index, self._keys, completeness, name, state)
        if state.visible is None:
            unlisted = lag.find_entries(0, erased_to) if state.before is None else []
            return self._build_missing(name, erasure, unlisted) if erasure or unlisted else None
        if not erasure and state.after is None:
            return None
        stored = read_head_version(self._index.reader, state.visible)
        if stored is None:
            if erasure:  # readers ignore a corrupt head
                raise self._refusal(state.key, "this head was corrupt then; choose an earlier time")
            return None
        head = erasure.apply(_add_entries(stored, lag.find_entries(stored.end_offset, erased_to)))
        if head.node is not None:
            head = self._hide_displaced(state.key, head)
        if erasure or head.erased_end:
            self._required_pages[state.key] = {page.page_id: page for page in head.pages}
        return None if head == stored else with_fitted_expiry(head)

    def read_page(self, name: PageKey, key: str, download: Callable[[], bytes]) -> bytes:
        """Return the page that *download* reads. If its head hides erased records, a fault must not discard the head.

        Such a page is therefore checked, and raises CorruptPageOfRequiredHead.
        """
        head_key = self._keys.head(name.topic, name.topic_id, name.partition)
        if (page := self._required_pages.get(head_key, {}).get(name.page_id)) is None:
            return download()
        try:
            parse_page(raw := download(), page, key)
        except NewerFormat:
            raise
        except (NotFound, CorruptFile) as error:
            cause = error if isinstance(error, CorruptFile) else describe_missing_page(key)
            refusal = self._refusal(head_key, f"its page {key} was missing or corrupt then; choose an earlier time")
            raise CorruptPageOfRequiredHead(cause, refusal) from error
        return raw

    def _find_erasure(self, state: KeyState) -> Erasure:
        """Return the erasure that the versions of a head record.

        Only new versions are read, because archive mode asks again after each write of the head.
        """
        if not state.newest:
            return Erasure()
        searched, known = self._erasures.get(state.key, (None, Erasure()))
        new = takewhile(lambda version: not _is_same(version, searched), self._index.list_all(state))
        erasure = known.merge(find_erasure(self._index.reader, self._transfers, state.key, new))
        self._erasures[state.key] = state.newest[0], erasure
        return erasure

    def _build_missing(self, name: HeadKey, erasure: Erasure, entries: Sequence[HeadEntry]) -> Head | None:
        """Return a head that has only the erasure and the *entries*, or None if the partition did not exist."""
        listed = self._index.peek(self._keys.partition_folder(name.topic, name.topic_id, name.partition))
        first = next((key for item in listed if isinstance(key := self._keys.parse(item.key), SegmentObject)), None)
        bases = [entry.base for entry in entries[:1]] + ([] if first is None else [first.name.base])
        if not bases and not self._had_partition(name):
            return None
        empty = Head(
            topic=name.topic,
            topic_id=name.topic_id,
            partition=name.partition,
            epoch=-1,  # excludes no segment as the upload of an earlier owner
            incarnation=name.topic_id,
            updated_ms=self._index.time_ms,
            log_start=min(bases, default=0),
        )
        return erasure.apply(_add_entries(empty, entries))

    def _had_partition(self, name: HeadKey) -> bool:
        """The topic file precedes the partition's records in the write-ahead log. A damaged one rules nothing out."""
        version = self._index.find(self._keys.topic_file(name.topic, name.topic_id)).before
        if version is None:
            return False
        file, _ = read_document(self._index.reader, TOPIC, version)
        return file is None or name.partition < file.partitions

    def _hide_displaced(self, key: str, head: Head) -> Head:
        """Hide the records that a later truncation moved to a displaced topic, where they were erased.

        They can be above the partition's own `erased_to`.
        """
        for notice in sorted(self._read_notices(head), key=lambda notice: notice.start):
            stop = self._find_displaced_erasure(notice, head.epoch)
            if stop <= max(notice.start, head.erased_end):
                continue
            if notice.start > head.log_start:
                why = f"offsets {notice.start} to {stop - 1} were displaced and then erased, but no earlier ones"
                raise self._refusal(key, f"{why}; choose a time after {format_timestamp(notice.noticed_ms)}")
            head = with_erased_to(head, stop)
        return head

    def _read_notices(self, head: Head) -> Iterator[Notice]:
        """Yield the partition's notices of any time."""
        for state in self._index.scan(self._keys.notices_prefix(head.topic, head.topic_id, head.partition)):
            notices = (read_document(self._index.reader, NOTICE, version)[0] for version in state.newest)
            yield from islice(filter(None, notices), 1)

    def _find_displaced_erasure(self, notice: Notice, epoch: int) -> int:
        """Return the end of the notice's erased records if they left the archive after *epoch*, and otherwise 0."""
        displaced = notice.displaced
        if displaced is None or displaced.last_segment_id is None:
            return 0
        state = self._index.find(self._keys.head(displaced.topic, displaced.topic_id, notice.partition))
        erasure = self._find_erasure(state)
        heads = (read_head_version(self._index.reader, version) for version in reversed(state.newest))
        first = next(filter(None, heads), None) if erasure else None
        if first is None or first.epoch <= epoch:
            return 0
        return notice.stop if erasure.erased_all else min(notice.stop, erasure.erased_to)

    def _refusal(self, key: str, why: str) -> HistoryUnavailable:
        when = format_timestamp(self._index.time_ms)
        return HistoryUnavailable(f"{key}: cannot hide the partition's erased records as of {when}: {why}")


def _add_entries(head: Head, entries: Sequence[HeadEntry]) -> Head:
    """An entry that overlaps the head's only moves its end."""
    if not entries:
        return head
    following = (entry for entry in entries if entry.base >= (head.copied_to or 0))
    return replace(head, entries=(*head.entries, *following), copied_to=entries[-1].next_base)


def _is_same(version: ObjectVersion, other: ObjectVersion | None) -> bool:
    return other is not None and (version.version_id, version.etag) == (other.version_id, other.etag)


# --- Finds the purged segments that may have been committed by a time, although the head of that time did not list
# them.
#
# A head lags behind the manifests, so readers find the last segments in a listing. Once those are purged, the archive
# would seem to have ended earlier. The next heads name them, but do not show when each was committed.
_LATER_HEADS = 4
"""More than one is read, because a head may have been built before the commit, or by another writer."""
_CLOCK_MARGIN_MS = 600_000
"""Append times are on the writer's clock."""


@dataclass(frozen=True, slots=True)
class HeadLag:
    """Examines the head *name*, which has the *state*."""

    index: VersionIndex
    keys: Keys
    completeness: CompletenessCheck
    name: HeadKey
    state: KeyState

    def find_entries(self, end: int, erased_to: int) -> list[HeadEntry]:
        """Return the entries after the offset *end*, up to the last such segment. Raise HistoryUnavailable."""
        name, time_ms = self.name, self.index.time_ms
        entries: list[HeadEntry] = []
        count = 0
        for entry, listed_ms in self._iter_later_entries(max(end, erased_to)):
            entries.append(entry)
            if not entry.size_bytes or entry.base < erased_to:
                continue
            if (entry.append_ms or 0) > time_ms + _CLOCK_MARGIN_MS:
                break
            segment = SegmentName(name.topic, name.topic_id, name.partition, entry.base, entry.segment_id)
            manifest = self.index.find(self.keys.segment(segment, ObjectKind.MANIFEST))
            if manifest.before is not None:
                continue
            if manifest.after is not None and not manifest.after.marker and manifest.after.modified_ms <= listed_ms:
                break  # It was committed after the time, and commits are in offset order.
            if self.completeness.is_in_kept_window():
                break
            count = len(entries)
        return entries[:count]

    def _iter_later_entries(self, end: int) -> Iterator[tuple[HeadEntry, int]]:
        """Yield the entries that the next heads add after the offset *end*, each with the time of its head."""
        versions = list(self.index.list_all(self.state))
        later = takewhile(lambda version: version.modified_ms > self.index.time_ms, versions)
        for version in [version for version in later if not version.marker][::-1][:_LATER_HEADS]:
            head = read_head_version(self.index.reader, version)
            if head is None or (head.copied_to or 0) <= end:
                continue
            link = head.link
            follows_purged_head = link and link.replaced_etag and not any(link.names(old.etag) for old in versions)
            if follows_purged_head and head.released_to > end:
                self.completeness.refuse_after_purge(f"the last segments of {self.state.key}")
            for entry in self._iter_entries(head, end):
                if entry.next_base > end:
                    yield entry, version.modified_ms
                    end = entry.next_base

    def _iter_entries(self, head: Head, start: int) -> Iterator[HeadEntry]:
        for page in head.pages:
            if page.stop > start:
                yield from self._read_page(head, page)
        yield from head.entries

    def _read_page(self, head: Head, page: Page) -> tuple[HeadEntry, ...]:
        """Any version with the page's SHA-256 will do."""
        key = page_key(self.keys, head, page)
        for version in self.index.find(key).newest:
            if not version.marker:
                with suppress(NotFound, CorruptFile, RequestRefused):
                    return parse_page(self.index.reader.get(key, version_id=version.version_id), page, key)
        self.completeness.refuse_after_purge(key)
        return ()


# --- Finds what `tierd erase` has ever erased of a partition, in all versions of its head.
# The current head is not enough, because another client may have deleted it, overwritten it or rolled it back.
_BATCH_VERSIONS = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Erasure:
    """The fields in which a head records its erasures; see `HeadFields`. It is false if nothing was erased."""

    erased_to: int = 0
    erased_all: bool = False
    erased_epoch: int | None = None
    erased_epoch_end: int | None = None
    erased_before_epoch: int = 0

    @classmethod
    def of(cls, head: Head) -> Erasure:
        return cls(
            erased_to=head.erased_to,
            erased_all=head.erased_all,
            erased_epoch=head.erased_epoch,
            erased_epoch_end=head.erased_epoch_end,
            erased_before_epoch=head.erased_before_epoch,
        )

    def __bool__(self) -> bool:
        return bool(self.erased_to or self.erased_all or self.erased_before_epoch)

    def merge(self, other: Erasure) -> Erasure:
        """Return the one that reaches further."""
        before_epoch = max(self.erased_before_epoch, other.erased_before_epoch)
        return replace(max(self, other, key=Erasure._rank), erased_before_epoch=before_epoch)

    def apply(self, head: Head) -> Head:
        """Return *head* with this erasure, unless it already has one that reaches as far."""
        merged = Erasure.of(head).merge(self)
        is_recovered_since = head.node is None and 0 < merged.erased_to == head.erased_to  # own mode clears the flag
        adds_all = merged.erased_all and not head.erased_all and not is_recovered_since
        stop = max(merged.erased_to, head.end_offset) if adds_all else merged.erased_to
        return replace(
            with_erased_to(head, stop, erased_all=adds_all),
            erased_epoch=merged.erased_epoch,
            erased_epoch_end=merged.erased_epoch_end,
            erased_before_epoch=merged.erased_before_epoch,
        )

    def _rank(self) -> tuple[int, bool, int, int]:
        epoch = -1 if self.erased_epoch is None else self.erased_epoch
        return self.erased_to, self.erased_all, epoch, self.erased_epoch_end or 0


def find_erasure(
    reader: VersionReader, transfers: TransferScheduler, head_key: str, versions: Iterable[ObjectVersion] | None = None
) -> Erasure:
    """Return the furthest erasure in any readable version of a head. Raise RemoteUnavailable or HistoryUnavailable.

    *versions* saves the listing. They must be consecutive, newest first.
    """
    remaining = iter(iter_key_versions(reader, head_key) if versions is None else versions)
    furthest = Erasure()
    while batch := list(islice(remaining, _BATCH_VERSIONS)):
        for erasure in _read_chain_ends(reader, transfers, [item for item in reversed(batch) if not item.marker]):
            furthest = furthest.merge(erasure)
    return furthest


def _read_chain_ends(
    reader: VersionReader, transfers: TransferScheduler, oldest_first: Sequence[ObjectVersion]
) -> Iterator[Erasure]:
    """Yield the erasure of each version that tierd is not proven to have replaced. Its own writes never lower one."""

    @cache
    def read(index: int) -> tuple[VersionLink | None, Erasure]:
        head = read_head_version(reader, oldest_first[index])
        return (None, Erasure()) if head is None else (head.link, Erasure.of(head))

    if not oldest_first:
        return
    unlinked = find_unlinked([version.etag for version in oldest_first], lambda index: read(index)[0])
    with transfers.group() as group:
        for _, erasure in group.imap(read, [index - 1 for index in (*unlinked, len(oldest_first))]):
            yield erasure
