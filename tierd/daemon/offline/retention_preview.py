"""The `tierd retention` document, computed from the files of a stopped daemon or from a bucket alone."""

import operator
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.lost_segments import LostSegments
from tierd.archive.inventory.archive_end import find_stop
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.scan_depth import FOR_SERVING, ScanDepth
from tierd.archive.inventory.scan_options import ScanOptions
from tierd.archive.listing.page_loader import BlockingRead, PageLoader
from tierd.base.errors import RemoteUnavailable, StartRefused, UsageError
from tierd.broker.maintenance.untiered_retention import expired_segments
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.source_policy import SourcePolicy, list_omitted
from tierd.daemon.offline.catalog_copy import open_catalog_copy
from tierd.daemon.offline.state_reader import ASSUMED_DEFAULTS, StoredState, open_catalog
from tierd.daemon.topics.description import UnknownTopic, group_exempt_topics
from tierd.remote.metadata.kafka_topic_settings import read_kafka_topic_settings
from tierd.remote.store_factory import advise_on_empty_location
from tierd.storage.view import PartitionView
from tierd.tiering.core.source_policies import index_policies, load_policies
from tierd.tiering.retention import preview
from tierd.tiering.retention.preview import RetentionPreview, preview_untiered
from tierd.watch.bucket_owner_check import require_unclaimed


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
