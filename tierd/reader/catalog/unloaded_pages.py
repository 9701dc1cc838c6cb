"""The catalog's record of the pages of each partition's head (its metadata object), which list the older segments.

A start loads only the end of a partition, and records the other pages as *unloaded*. Such a page has no gap, and its
totals are known. Unloaded never means absent: a query whose result depends on the page's offsets raises NotLoaded.
Rows that an earlier load has left at those offsets do not count until the page is loaded again. Only a client's read
can use a part of a page (segment_queries.py).

A *loaded* page is recorded for as long as it lists exactly the committed segments at its offsets. A trigger removes the
record when one of them changes. So the next head can refer to any recorded page without reading or rebuilding it.
"""

import sqlite3
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, subtract, uncovered
from tierd.reader.catalog.caches import Key, SegmentRangeCache, to_key
from tierd.reader.catalog.partition_records import Commit
from tierd.reader.catalog.schema import CopyState
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.head_pages import HeadEntry, Page, PageTotals
from tierd.remote.format.heads import ALL_OFFSETS

_CODEC = DocumentCodec(Page)
_OF = "WHERE topic_id = ? AND partition = ?"
_DELETE = f"DELETE FROM pages {_OF}"  # noqa: S608
_DELETE_OVERLAPPING = f"{_DELETE} AND start < ? AND stop > ?"
_IS_SAME = "AND start = ? AND stop = ? AND page_id = ? AND NOT is_loaded"
_IDENTITIES = (
    f"SELECT segment_id, key_id FROM segments {_OF} AND state = {int(CopyState.COPY_FINISHED)}"  # noqa: S608
    " AND base >= ? AND base < ? ORDER BY base"
)


class ScanNeeded(RemoteUnavailable):
    """Only a scan of the bucket can load the page, and one has been requested."""


class NotLoaded(RemoteUnavailable):
    """A query needs the segments of *page*. Load it, and repeat the query.

    The query continues at *offset*. With *since_ms*, it skips the segments whose timestamps are all earlier.
    """

    def __init__(self, part: PartitionId, page: Page, offset: int, since_ms: int | None = None) -> None:
        offsets = f"offsets {page.start} to {page.stop - 1} of {part}"
        super().__init__(f"the catalog lacks {offsets}; a running daemon loads them in the background")
        self.part = part
        self.page = page
        self.offset = offset
        self.since_ms = since_ms


def read_with_pages[T](query: Callable[[], T], load_page: Callable[[PartitionId, Page], None]) -> T:
    """Repeat *query* until it has all its pages. Blocking."""
    while True:
        try:
            return query()
        except NotLoaded as needed:
            load_page(needed.part, needed.page)


class UnloadedPages(NamedTuple):
    """The unloaded pages of a partition at one time, ascending."""

    part: PartitionId
    pages: Sequence[Page]
    windows: Sequence[Span] = ()
    """The offsets in the pages that count as loaded."""

    def find(self, start: int, stop: int) -> Page | None:
        """Return the first page that has offsets in [start, stop)."""
        return next((page for page in self.pages if max(start, page.start) < min(stop, page.stop)), None)

    def require_loaded(self, start: int, stop: int, *, backwards: bool = False, since_ms: int | None = None) -> None:
        """Raise NotLoaded for the first unloaded offset in [start, stop), or with *backwards* for the last one."""
        for page in reversed(self.pages) if backwards else self.pages:
            first, end = max(start, page.start), min(stop, page.stop)
            if first < end and (missing := uncovered(self.windows, first, end)):
                raise NotLoaded(self.part, page, missing[-1][1] - 1 if backwards else missing[0][0], since_ms)


class CatalogPages:
    """Records the unloaded and the unchanged pages. Thread-safe. Writes may raise DiskFull."""

    def __init__(
        self,
        query: Callable[[str, Sequence[Any]], list[tuple[Any, ...]]],
        commit: Commit,
        cache: SegmentRangeCache[Any],
    ) -> None:
        self._query = query
        self._commit = commit
        self._cache = cache
        self._lock = threading.Lock()
        """Orders the changes of `_unloaded`, whose values are replaced and never modified."""
        self._unloaded: dict[Key, Sequence[Page]] = {}
        self.on_removed: Callable[[Key, Page], None] = lambda key, page: None
        """Receives each page that is no longer recorded as unloaded. It must not use the catalog."""
        for topic_id, partition in query("SELECT DISTINCT topic_id, partition FROM pages WHERE NOT is_loaded", ()):
            self._refresh((topic_id, partition))

    def list_unloaded(self, key: Key) -> Sequence[Page]:
        return self._unloaded.get(key, ())

    def list_partitions(self) -> list[PartitionId]:
        """Return the partitions that have an unloaded page."""
        return [PartitionId(Uuid(topic_id), partition) for topic_id, partition in list(self._unloaded)]

    def snapshot(self, part: PartitionId) -> UnloadedPages:
        """Take this before a query, and check it afterwards: a page may be loaded after the query missed it."""
        return UnloadedPages(part, self.list_unloaded(to_key(part)))

    def find_unloaded(self, part: PartitionId, start: int = 0, stop: int = ALL_OFFSETS) -> Page | None:
        return self.snapshot(part).find(start, stop)

    def require_loaded(self, part: PartitionId, start: int, stop: int) -> None:
        if self._unloaded:
            self.snapshot(part).require_loaded(start, stop)

    def require_all_loaded(self) -> None:
        for part in self.list_partitions():
            self.require_loaded(part, 0, ALL_OFFSETS)

    def list_recorded_ids(self, part: PartitionId) -> set[Uuid]:
        """Return the ids of the pages that are unloaded or unchanged."""
        return {Uuid(raw) for (raw,) in self._query(f"SELECT page_id FROM pages {_OF}", to_key(part))}  # noqa: S608

    def set_unloaded(self, part: PartitionId, pages: Sequence[Page]) -> None:
        """Replace the partition's unloaded pages. The offsets of the others must be loaded already."""
        key = to_key(part)
        if _describe(pages) == _describe(self.list_unloaded(key)):
            return
        with self._commit() as db:
            db.execute(f"{_DELETE} AND NOT is_loaded", key)
            for span in subtract((page.span for page in self.list_unloaded(key)), [page.span for page in pages]):
                self._cache.mark_changing(key, span)  # so that the totals of the rows there are stored
            for page in pages:
                db.execute(_DELETE_OVERLAPPING, (*key, page.stop, page.start))
                values = (*key, page.start, page.stop, page.page_id.raw, _CODEC.encode(page).decode())
                db.execute("INSERT INTO pages VALUES (?, ?, ?, ?, 0, ?, ?)", values)
        self._refresh(key)

    def add_unloaded(self, part: PartitionId, pages: Sequence[Page]) -> None:
        """Record *pages* before later rows are added, which must never seem to follow a gap."""
        spans = [page.span for page in pages]
        others = (page for page in self.list_unloaded(to_key(part)) if not intersect(spans, page.start, page.stop))
        self.set_unloaded(part, sorted((*others, *pages), key=lambda page: page.start))

    def finish_load(self, part: PartitionId, page: Page, write: Callable[[sqlite3.Connection], None]) -> bool:
        """Atomically *write* the rows of an unloaded page. Return False, without that, if it is no longer unloaded."""
        key = to_key(part)
        with self._commit(durable=False, rows=page.entries) as db:
            is_unloaded = db.execute(f"{_DELETE} {_IS_SAME}", (*key, page.start, page.stop, page.page_id.raw)).rowcount
            if is_unloaded:
                write(db)
                self._cache.mark_changing(key, (page.start, page.stop))  # even if the rows were there already
        self._refresh(key)
        return bool(is_unloaded)

    def write_if_unloaded(self, part: PartitionId, page: Page, write: Callable[[sqlite3.Connection], bool]) -> bool:
        """Like `finish_load`, but the page stays unloaded, and the result of *write* is returned."""
        query = f"SELECT 1 FROM pages {_OF} {_IS_SAME}"  # noqa: S608
        with self._commit(durable=False) as db:
            is_unloaded = db.execute(query, (*to_key(part), page.start, page.stop, page.page_id.raw)).fetchall()
            return bool(is_unloaded) and write(db)

    def record_unchanged(self, part: PartitionId, pages: Iterable[tuple[Page, Sequence[HeadEntry]]]) -> None:
        """Record those of the loaded *pages* whose entries are the committed segments at their offsets.

        Ids and key ids are compared, because the other fields of an entry follow from its segment id.
        """
        key = to_key(part)
        for page, entries in pages:
            identities = [(entry.segment_id.raw, entry.key_id) for entry in entries]
            with self._commit(durable=False) as db:
                is_unchanged = db.execute(_IDENTITIES, (*key, page.start, page.stop)).fetchall() == identities
                if is_unchanged and self.find_unloaded(part, page.start, page.stop) is None:
                    db.execute(_DELETE_OVERLAPPING, (*key, page.stop, page.start))
                    values = (*key, page.start, page.stop, page.page_id.raw)
                    db.execute("INSERT INTO pages VALUES (?, ?, ?, ?, 1, ?, NULL)", values)

    def _refresh(self, key: Key) -> None:
        """Copy the partition's unloaded pages from the database."""
        query = f"SELECT reference FROM pages {_OF} AND NOT is_loaded ORDER BY start"  # noqa: S608
        with self._lock:
            pages = tuple(_CODEC.parse(text.encode(), "a page in the catalog") for (text,) in self._query(query, key))
            for page, _ in {(page, page.totals) for page in self.list_unloaded(key)} - {(p, p.totals) for p in pages}:
                self.on_removed(key, page)
            if pages:
                self._unloaded[key] = pages
            else:
                self._unloaded.pop(key, None)
            self._cache.discard(key)


def _describe(pages: Iterable[Page]) -> list[tuple[Page, PageTotals | None, int | None]]:
    return [(page, page.totals, page.listed_epoch) for page in pages]
