"""Temporary copies of a daemon's databases, and the loading of older segments into such a catalog. Blocking."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.segment_loader import rows_from_head
from tierd.archive.catalog.unloaded_pages import read_with_pages
from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError, UsageError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import covers, intersect, merge_spans
from tierd.config.model import Settings
from tierd.config.state_files import CATALOG
from tierd.daemon.remote_binding import with_stored_remote
from tierd.remote.metadata.head_pages import Page
from tierd.remote.metadata.heads import read_head
from tierd.remote.open_bucket import open_bucket
from tierd.remote.store_factory import Bucket
from tierd.storage.fs.database import open_read_only
from tierd.storage.fs.posix_disk import PosixDisk


@contextmanager
def copy_database(path: Path) -> Iterator[Path]:
    """Yield a temporary copy, because opening the database of an earlier release would migrate it."""
    with TemporaryDirectory(prefix="tierd-") as directory:
        copy = Path(directory, path.name)
        with open_read_only(path) as source, closing(sqlite3.connect(copy)) as target:
            source.backup(target)
        yield copy


class CatalogCopy:
    """A copy of the catalog that takes its unloaded pages from the heads, without a check of their objects.

    The daemon makes that check when it loads a page, so its own catalog must not get these rows.
    """

    def __init__(self, settings: Settings, stack: ExitStack) -> None:
        self._settings, self._stack = settings, stack
        path = stack.enter_context(copy_database(settings.state_dir / CATALOG))
        self.catalog = stack.enter_context(closing(Catalog.open(path)))

    def read[T](self, query: Callable[[], T]) -> T:
        """Repeat *query* until it has all its pages. The bucket is opened for the first one. Raises TierdError."""
        return read_with_pages(query, self._load_page)

    @cached_property
    def _bucket(self) -> Bucket:
        remote = with_stored_remote(self._settings).remote
        if remote.url is None:
            raise UsageError("the older segments are not in the catalog yet: pass -c with a file that sets remote.url")
        return self._stack.enter_context(open_bucket(remote.url, remote, PosixDisk(), SystemClock()))

    def _load_page(self, part: PartitionId, page: Page) -> None:
        """The head may have other pages by now, so the entries are selected by their offsets."""
        store, keys, row = self._bucket.store, self._bucket.keys, self.catalog.partition(part)
        assert row is not None

        def is_elsewhere(other: Page) -> bool:
            return not intersect([page.span], other.start, other.stop)

        stored = read_head(store, keys, row.topic, part.topic_id, part.partition, omits=is_elsewhere)
        rows, log_start = [], row.log_start or 0
        if stored is not None:
            entries = tuple(entry for entry in stored.head.entries if page.start <= entry.base < page.stop)
            rows = rows_from_head(keys, replace(stored.head, entries=entries), except_for=())
            log_start = max(log_start, stored.head.log_start)
        spans = merge_spans((row.remote.base, row.remote.next_base) for row in rows)
        if log_start < page.stop and not covers(spans, max(page.start, log_start), page.stop):
            offsets = f"offsets {page.start} to {page.stop - 1}"
            raise TierdError(f"{row.topic}-{part.partition}: the partition head lacks {offsets}; run `tierd verify`")
        self.catalog.store_page(part, page, rows, self.catalog.segments_to_reload(part, page.start, page.stop))
        self.catalog.release(part, row.log_start or 0, SystemClock().now_ms())


@contextmanager
def open_catalog_copy(settings: Settings) -> Iterator[CatalogCopy]:
    with ExitStack() as stack:
        yield CatalogCopy(settings, stack)
