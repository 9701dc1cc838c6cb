"""Finds the purged segments that may have been committed by a time, although the head of that time did not list them.

A head lags behind the manifests, so readers find the last segments in a listing. Once those are purged, the archive
would seem to have ended earlier. The next heads name them, but do not show when each was committed.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from tierd.base.errors import CorruptFile
from tierd.remote.as_of.completeness import CompletenessCheck
from tierd.remote.as_of.version_index import KeyState, VersionIndex
from tierd.remote.as_of.version_reads import read_head_version
from tierd.remote.errors import NotFound, RequestRefused
from tierd.remote.metadata.head_pages import HeadEntry, Page, parse_page
from tierd.remote.metadata.heads import Head, page_key
from tierd.remote.object_keys import HeadKey, Keys, ObjectKind, SegmentName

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
