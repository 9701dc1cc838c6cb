"""What retention would delete, computed from the files of a stopped daemon."""

import operator
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import RemoteUnavailable, StartRefused, TierdError, UsageError
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.offset_ranges import covers, intersect, merge_spans
from tierd.broker.maintenance.space_keeper import expired_segments
from tierd.config.cleanup_policy import SourcePolicy, list_omitted
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import CATALOG, COPIES, REGISTRY
from tierd.daemon.offline.state_reader import ASSUMED_DEFAULTS, StoredState, open_catalog
from tierd.daemon.remote_binding import with_stored_remote
from tierd.daemon.topics.description import UnknownTopic, group_exempt_topics
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.catalog.unloaded_pages import read_with_pages
from tierd.reader.inventory.archive_end import find_stop
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import FOR_SERVING, ScanDepth, ScanOptions
from tierd.reader.listing.page_loader import BlockingRead, PageLoader
from tierd.remote.format.head_pages import Page
from tierd.remote.format.heads import read_head
from tierd.remote.format.kafka_snapshots import read_kafka_topic_settings
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.stores.factory import Bucket, advise_on_empty_location, open_bucket
from tierd.status.retention import LimitChange
from tierd.storage.fs.database import open_read_only
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.view import PartitionView
from tierd.tiering.context.source_policies import index_policies, load_policies
from tierd.tiering.retention import preview
from tierd.tiering.retention.limit_comparison import (
    CATALOG_KEY,
    LimitComparison,
    decode_limits,
    encode_limits,
    has_limits,
)
from tierd.tiering.retention.preview import RetentionPreview, preview_untiered, remote_only_view
from tierd.watch.bucket_owner_check import require_unclaimed


# --- The `tierd retention` document, computed from the files of a stopped daemon or from a bucket alone.
def preview_stored_state(settings: Settings, within_ms: int, topic: str | None) -> dict[str, Any]:
    """Preview what retention will delete once the daemon runs again."""
    now_ms, state = time.time_ns() // 1_000_000, StoredState(settings)
    with _open_for_queries(settings) as (catalog, read):
        views = [view for stored in state.partitions(catalog) if (view := stored.view()) is not None]
        queries = _list_queries(catalog, views, now_ms, within_ms)
        previews = [p for name, query in queries if topic in (None, name) and not (p := read(query)).is_empty]
        rows = (row for row in state.topics if topic in (None, row.name))
        exempt = group_exempt_topics(rows, state.defaults, state.mode.name, load_policies(catalog))
    unread = [f"{path}: {error}" for path, error in state.errors.items()]
    if topic is not None and not previews and all(view.name.topic != topic for view in views):
        raise UsageError("; ".join([str(UnknownTopic(topic)), *unread]))
    unread += list_omitted(exempt[SourcePolicy.UNKNOWN])
    blocking_reason = None
    if catalog is None and any(view.settings.remote_storage_enable for view in views):
        blocking_reason = "the contents of the bucket are unknown: the state directory has no catalog"
    return _document(previews, now_ms, within_ms, blocking_reason, unread)


@contextmanager
def _open_for_queries(settings: Settings) -> Iterator[tuple[Catalog | None, BlockingRead]]:
    """Only a catalog with unloaded pages is copied, because a complete one can be large."""
    with open_catalog(settings) as catalog:
        if catalog is None or not catalog.pages.list_partitions():
            yield catalog, operator.call
            return
    with open_catalog_copy(settings) as copy:
        yield copy.catalog, copy.read


def _list_queries(
    catalog: Catalog | None, views: list[PartitionView], now_ms: int, within_ms: int
) -> Iterator[tuple[str, Callable[[], RetentionPreview]]]:
    """Yield the topic of each partition, and the function that previews it."""
    for view in views:
        if not view.settings.remote_storage_enable:
            expired = expired_segments(view, now_ms, now_ms + within_ms)
            yield view.name.topic, partial(preview_untiered, view, expired, now_ms=now_ms, within_ms=within_ms)
    if catalog is None:
        return
    losses, tiered = LostSegments(catalog), [view for view in views if view.settings.remote_storage_enable]

    def preview_tiered(view: PartitionView) -> RetentionPreview:
        copied = preview.intact_copies(catalog, view, {loss.segment_id for loss in losses.of(view.id)})
        return preview.preview_partition(catalog, view, copied, now_ms=now_ms, within_ms=within_ms)

    yield from ((view.name.topic, partial(preview_tiered, view)) for view in tiered)
    tiered_ids = {view.id for view in tiered}
    deleted = {topic.topic_id for topic in catalog.topics() if topic.deleted_ms is not None}
    for row in catalog.partitions():
        if row.part not in tiered_ids:
            yield row.topic, partial(preview.preview_released, catalog, row, deleted=row.part.topic_id in deleted)


def preview_bucket(settings: Settings, inventory: BucketInventory, within_ms: int, topic: str | None) -> dict[str, Any]:
    """Preview retention as the bucket's writer applies it. Without settings, as in Aiven's buckets, nothing expires.

    Of long partitions, only the end and the expiring pages are listed, unless one of those differs from its head.
    """
    try:
        return _preview_scan(settings, inventory, within_ms, topic, FOR_SERVING)
    except RemoteUnavailable:
        if not inventory.damaged:
            raise
    return _preview_scan(settings, inventory, within_ms, topic, None)


def _preview_scan(
    settings: Settings, inventory: BucketInventory, within_ms: int, topic: str | None, depth: ScanDepth | None
) -> dict[str, Any]:
    now_ms, previews = time.time_ns() // 1_000_000, list[RetentionPreview]()
    defaults, catalog = replace(settings.topic_defaults, tiering=True), inventory.catalog
    scanned = inventory.scan(ScanOptions(reads_coverage=True), depth=depth)
    read = PageLoader(catalog, inventory.bucket, inventory.older).read
    topics = [archived for archived in scanned.values() if topic in (None, archived.name)]
    if not catalog.partitions() and not topics and not inventory.has_owner:
        url = inventory.bucket.url
        raise StartRefused(f"{url} holds no archive and no segment: {advise_on_empty_location(url)}")
    if topic is not None and not topics:
        raise UsageError(f"{settings.remote.url} has no topic {topic!r}; `tierd ls` lists the archived topics")
    is_watched = _is_watched(settings, inventory)
    has_source = is_watched or defaults.mirrored
    file = read_kafka_topic_settings(inventory.bucket.store, inventory.bucket.keys) if has_source else None
    in_kafka = () if file is None else file.topics
    policies = index_policies(in_kafka)
    deleted = {row.topic_id for row in in_kafka if row.deleted_ms is not None}
    unknown: set[str] = set()
    for archived in topics:
        name = archived.name
        policy = policies.get(archived.topic_id, SourcePolicy.UNKNOWN) if has_source else SourcePolicy.DELETE
        if is_watched:
            is_stopped = find_stop(inventory, archived) is not None or not settings.watch.wants(name)
            if archived.topic_id in deleted or is_stopped:
                continue
            limits = defaults.resolve_watched(name)
            previews += preview.preview_watched(
                catalog, archived, defaults, policy, read=read, now_ms=now_ms, within_ms=within_ms
            )
        else:
            is_mirrored = defaults.mirrored and archived.topic_id not in deleted and name == archived.original_name
            adopted = not inventory.has_owner or (archived.topic_id in inventory.adopted_topics and not is_mirrored)
            limits = defaults.resolve(name, archived.config, adopted=adopted)
            parts = (partition.remote.id for partition in archived.partitions)
            catalog.ensure_partitions((part, name, limits.tierd_delete_delay_ms) for part in parts)
            applied = defaults.apply_source_policy(name, limits, policy)
            previews += preview.preview_archived(
                catalog, archived, applied, read=read, now_ms=now_ms, within_ms=within_ms
            )
        if (
            policy is SourcePolicy.UNKNOWN
            and name == archived.original_name
            and defaults.has_general_limit(name, limits)
        ):
            unknown.add(name)
    blocking_reason = None
    if not inventory.has_owner:
        blocking_reason = "tierd did not write this bucket, so it has no retention settings"
    previews = [row for row in previews if not row.is_empty]
    return _document(previews, now_ms, within_ms, blocking_reason, list_omitted(unknown))


def _is_watched(settings: Settings, inventory: BucketInventory) -> bool:
    """Whether watch mode writes the bucket, or will. After `serve --recover`, its heads can still name a broker."""
    if not mode_of(settings).follows_cluster and all(head.node is None for head in inventory.heads.values()):
        return False
    try:
        require_unclaimed(inventory.bucket)
    except StartRefused:
        return False
    return True


def _document(
    previews: Sequence[RetentionPreview],
    now_ms: int,
    within_ms: int,
    blocking_reason: str | None,
    unread: Sequence[str],
) -> dict[str, Any]:
    """Build the `tierd retention` document in the format that a running daemon returns. End offsets are exclusive."""
    return {
        "running": False,
        "now_ms": now_ms,
        "within_ms": within_ms,
        "trouble": blocking_reason,
        "assumed": ASSUMED_DEFAULTS,
        "unread": list(unread),
        "partitions": [row.document() for row in previews],
    }


# --- Finds what a startup with the given settings would expire, for `tierd config check`.
# It reads the files of a running or stopped daemon, and changes none of them. The bucket is read only for segments that
# the daemon has not loaded yet.
_NO_CATALOG = (
    "this host has no catalog of the bucket yet; if that already has an archive, run `tierd retention --remote URL` "
    "with the same settings"
)


@dataclass(frozen=True, slots=True)
class LimitReport:
    changes: list[LimitChange] = field(default_factory=list)
    unknown: str | None = None
    """Why the changes cannot be determined."""


def find_limit_changes(settings: Settings, clock: Clock) -> LimitReport:
    """Compare the limits of *settings* with those of the daemon's last run. If they are the same, one row is read."""
    mode, defaults = mode_of(settings), settings.topic_defaults
    if settings.remote.url is None or not mode.writes_bucket:
        return LimitReport()
    uploads = settings.state_dir / (CATALOG if mode.owns_logs else COPIES)
    try:
        if not path_exists(uploads):
            return LimitReport(unknown=_NO_CATALOG if has_limits(defaults) else None)
        previous = _read_previous_limits(uploads)
        if previous == encode_limits(defaults) or (previous is None and not has_limits(defaults)):
            return LimitReport()
        return LimitReport(_compare(settings, previous, clock.now_ms()))
    except (TierdError, OSError, sqlite3.Error) as error:
        return LimitReport(unknown=str(error) if has_limits(defaults) else None)


def _read_previous_limits(catalog: Path) -> str | None:
    with open_read_only(catalog) as db:
        row = db.execute("SELECT value FROM meta WHERE key = ?", (CATALOG_KEY,)).fetchone()
    return None if row is None else str(row[0])


def _compare(settings: Settings, previous: str | None, now_ms: int) -> list[LimitChange]:
    mode = mode_of(settings)
    with open_catalog_copy(settings) as copy:
        catalog = copy.catalog
        if mode.owns_logs:
            views = list(_list_local_views(settings, catalog))
            policies = load_policies(catalog)
        else:
            views = list(_list_watched_views(settings, catalog))
            with copy_database(settings.state_dir / COPIES) as copies, closing(Catalog.open(copies)) as uploads:
                policies = load_policies(uploads)
        comparison = LimitComparison(
            catalog=catalog,
            before=decode_limits(previous),
            after=settings.topic_defaults,
            policies=policies if mode.has_source else None,
            is_watch_mode=not mode.owns_logs,
            now_ms=now_ms,
            read=copy.read,
        )
        return comparison.list_changes(views)


def _list_local_views(settings: Settings, catalog: Catalog) -> Iterator[PartitionView]:
    with copy_database(settings.state_dir / REGISTRY) as registry:
        state = StoredState(settings, registry)
    for error in state.errors.values():
        raise error
    configured = {row.id: state.defaults.resolve(row.name, row.config, adopted=row.adopted) for row in state.topics}
    for stored in state.partitions(catalog):
        if (view := stored.view()) is not None:
            yield replace(view, settings=configured.get(view.id.topic_id, view.settings))


def _list_watched_views(settings: Settings, catalog: Catalog) -> Iterator[PartitionView]:
    """Yield the selected partitions of the last bucket scan, whichever broker leads them."""
    rows = [row for row in catalog.partitions() if not is_displaced(row.topic, row.part.topic_id)]
    names = filter(settings.watch.wants, {row.topic for row in rows})
    configured = {name: settings.topic_defaults.resolve_watched(name) for name in names}
    for row in rows:
        if row.topic in configured and configured[row.topic].remote_storage_enable:
            name = TopicPartition(row.topic, row.part.partition)
            yield remote_only_view(row.part, name, configured[row.topic], row.log_start or 0, row.copied_to or 0)


# --- Temporary copies of a daemon's databases, and the loading of older segments into such a catalog. Blocking.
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
