"""Finds what a startup with the given settings would expire, for `tierd config check`.

It reads the files of a running or stopped daemon, and changes none of them. The bucket is read only for segments that
the daemon has not loaded yet.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.archive.catalog.catalog import Catalog
from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.files import path_exists
from tierd.base.ids import TopicPartition
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import CATALOG, COPIES, REGISTRY
from tierd.daemon.offline.catalog_copy import copy_database, open_catalog_copy
from tierd.daemon.offline.state_reader import StoredState
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.status.limit_changes import LimitChange
from tierd.storage.fs.database import open_read_only
from tierd.storage.view import PartitionView
from tierd.tiering.core.source_policies import load_policies
from tierd.tiering.retention.limit_comparison import LimitComparison
from tierd.tiering.retention.preview import remote_only_view
from tierd.tiering.retention.previous_limits import CATALOG_KEY, decode_limits, encode_limits, has_limits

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
