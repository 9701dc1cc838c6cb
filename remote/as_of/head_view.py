"""Adds later erasures to the heads of an earlier time, so that no reader serves erased records.

It also adds the purged segments that a head may have lagged behind, so that readers report them as missing.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import islice, takewhile

from tierd.base.clock import format_timestamp
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.as_of.completeness import CompletenessCheck
from tierd.remote.as_of.erasures import Erasure, find_erasure
from tierd.remote.as_of.head_lag import HeadLag
from tierd.remote.as_of.version_index import KeyState, VersionIndex
from tierd.remote.as_of.version_reads import read_document, read_head_version
from tierd.remote.errors import HistoryUnavailable, NotFound
from tierd.remote.features.versioning import ObjectVersion
from tierd.remote.metadata.head_pages import HeadEntry, Page, parse_page
from tierd.remote.metadata.heads import (
    ALL_OFFSETS,
    CorruptPageOfRequiredHead,
    Head,
    describe_missing_page,
    with_erased_to,
    with_fitted_expiry,
)
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.notices import NOTICE, Notice
from tierd.remote.metadata.topic_files import TOPIC
from tierd.remote.object_keys import HeadKey, Keys, PageKey, SegmentObject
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
