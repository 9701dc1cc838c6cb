"""Measures what a changed configuration expires, for `tierd config check` and the startup. Blocking."""

import asyncio
import json
import logging
import operator
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from tierd.base.errors import DiskFull, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_changes import shortens_retention
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.listing.page_loader import BlockingRead
from tierd.status.retention import LimitChange, Limits, describe_limit_changes
from tierd.storage.recovery.directory_inspection import measure_segment, resolve_files
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.retention.preview import ChangedLog, RemovedRange, preview_stored_change

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitComparison:
    catalog: Catalog
    before: TopicDefaults | None
    """None if the previous configuration is unknown."""
    after: TopicDefaults
    policies: Mapping[Uuid, SourcePolicy] | None
    """The cleanup policies in Kafka. None in own mode."""
    is_watch_mode: bool
    now_ms: int
    read: BlockingRead

    def list_changes(self, views: Iterable[PartitionView]) -> list[LimitChange]:
        """Return the topics whose limits are lower than before or, if that is unknown, expire records now.

        *views* have all limits of the new configuration. Raises OSError, and the errors of `read`.
        """
        by_topic: dict[Uuid, list[PartitionView]] = {}
        for view in views:
            by_topic.setdefault(view.id.topic_id, []).append(view)
        changes = filter(None, map(self._compare_topic, by_topic.values()))
        return [change for change in changes if change.before is not None or change.offsets]

    def _compare_topic(self, views: Sequence[PartitionView]) -> LimitChange | None:
        name, topic_id = views[0].name.topic, views[0].id.topic_id
        known = SourcePolicy.DELETE if self.policies is None else self.policies.get(topic_id, SourcePolicy.UNKNOWN)
        assumed = SourcePolicy.DELETE if known is SourcePolicy.UNKNOWN else known
        old = self._resolve_previous(name, topic_id, assumed)
        new = self.after.apply_source_policy(name, views[0].settings, assumed)
        if not new.lets_go or (old is not None and not shortens_retention(old, new)):
            return None
        starts = [self.read(partial(self._find_first_kept, view, old)) for view in views]
        views = [replace(view, settings=new, log_start=start) for view, start in zip(views, starts, strict=True)]
        expired = list(filter(None, map(self._find_expired, views)))
        remote_bytes = sum(found.remote_bytes for found in expired)
        archived_bytes = sum(self.read(partial(self.catalog.bytes_above, view.id, view.log_start)) for view in views)
        delay_ms = DAY_MS if self.is_watch_mode else new.tierd_delete_delay_ms
        never_uploaded_bytes = sum(found.local_only_bytes for found in expired)
        is_reversible = delay_ms and (remote_bytes or (expired and new.is_uploaded))
        return LimitChange(
            topic=name,
            topic_id=str(topic_id),
            before=None if old is None else _extract_limits(old),
            after=_extract_limits(new),
            is_policy_unknown=known is SourcePolicy.UNKNOWN and self.after.has_general_limit(name, new),
            partitions=len(views),
            offsets=sum(found.stop - found.start for found in expired),
            remote_bytes=remote_bytes,
            archived_bytes=max(remote_bytes, archived_bytes),
            never_uploaded_bytes=never_uploaded_bytes,
            delete_delay_ms=delay_ms,
            reversible_until_ms=self.now_ms + delay_ms if is_reversible else None,
        )

    def _resolve_previous(self, name: str, topic_id: Uuid, policy: SourcePolicy) -> TopicSettings | None:
        if self.before is None:
            return None
        if self.is_watch_mode:
            settings = self.before.resolve_watched(name)
        elif (stored := self.catalog.topic(topic_id)) is not None:
            settings = self.before.resolve(name, stored[0].config, adopted=bool(stored[0].adopted))
        else:
            settings = self.before.resolve(name)
        return self.before.apply_source_policy(name, settings, policy)

    def _is_from_scan(self, view: PartitionView) -> bool:
        return self.is_watch_mode and not view.is_external

    def _find_first_kept(self, view: PartitionView, old: TopicSettings | None) -> int:
        """Return the first offset that is not pending deletion. Records whose deletes were cancelled expire again."""
        kept_from = self.catalog.expiries.find_kept_from(view.id)
        oldest = self.catalog.oldest_above(view.id, 0) if self._is_from_scan(view) and old is not None else None
        if old is not None and oldest is not None and oldest.base < view.log_start:
            # A scan does not record cancelled deletes, but they are those that the previous limits retain.
            pending = self._find_expired(replace(view, settings=old, log_start=oldest.base))
            kept_from = oldest.base if pending is None else min(pending.stop, view.log_start)
        return view.log_start if kept_from is None else kept_from

    def _find_expired(self, view: PartitionView) -> RemovedRange | None:
        changed = ChangedLog(view, _read_active_segment(view))
        return self.read(
            partial(preview_stored_change, self.catalog, changed, now_ms=self.now_ms, delete_all=False)
        ).deleted


def _extract_limits(settings: TopicSettings) -> Limits:
    return Limits(settings.retention_ms, settings.retention_bytes) if settings.deletes else Limits(None, None)


def _read_active_segment(view: PartitionView) -> SegmentView | None:
    """Return None if it is empty, or Kafka's. Of the batches after the last index entry, only the last one counts."""
    if view.is_external or not view.active_bytes:
        return None
    extent = measure_segment(resolve_files(view.directory).segment(view.active_base))
    timestamps = (extent.largest_timestamp_ms, extent.last_batch.max_timestamp_ms if extent.last_batch else None)
    return SegmentView(
        base=view.active_base,
        next_base=view.log_end,
        size_bytes=view.active_bytes,
        largest_timestamp_ms=max((at_ms for at_ms in timestamps if at_ms is not None and at_ms >= 0), default=None),
        append_ms=extent.append_ms,
    )


# --- Records the retention settings of a daemon's configuration, so that a later one can be compared with them.
# The record is in the catalog of uploads. It only affects messages.
CATALOG_KEY = "retention_limits"
_NAMES = ("retention.ms", "retention.bytes", "cleanup.policy")


def encode_limits(defaults: TopicDefaults) -> str:
    """Return the settings that decide total retention. Configurations that differ only in others give the same text."""
    general = {**defaults.environment_defaults, **defaults.defaults, **defaults.set_overrides}
    tables = [(name, limits) for name, table in defaults.topics.items() if (limits := _select_limits(table))]
    return json.dumps({"defaults": _select_limits(general), "topics": dict(tables), "mirrored": defaults.mirrored})


def decode_limits(text: str | None) -> TopicDefaults | None:
    """Return None if there is no record: after an upgrade or a recovery, or if the catalog was lost."""
    if text is None:
        return None
    stored = json.loads(text)
    return TopicDefaults(
        tiering=True, defaults=stored["defaults"], topics=stored["topics"], mirrored=stored["mirrored"]
    )


def has_limits(defaults: TopicDefaults) -> bool:
    """Return whether the configuration has a total limit for any topic."""
    tables = (defaults.environment_defaults, defaults.defaults, defaults.set_overrides, *defaults.topics.values())
    return any(table.get(name, "-1") != "-1" for table in tables for name in ("retention.ms", "retention.bytes"))


def _select_limits(table: Mapping[str, str]) -> dict[str, str]:
    return {name: table[name] for name in _NAMES if name in table}


# --- Logs what a changed configuration expires, after the daemon has started and before retention applies it.
class LimitChangeLog:
    """Examines each partition once, and none if the configured limits are those of the previous run.

    Partitions appear over time, during a recovery or as a broker becomes their leader. Event loop only.
    """

    def __init__(self, context: TiererContext) -> None:
        self._context = context
        self._previous = context.catalog.get(CATALOG_KEY)
        self._is_recorded = self._previous == encode_limits(context.options.topics)
        self._seen: set[PartitionId] = set()
        self._pending: dict[PartitionId, PartitionView] = {}
        self._reporting = asyncio.Lock()
        if not self._is_recorded:
            context.views.subscribe(self._view_changed)

    def _view_changed(self, _: PartitionView | None, view: PartitionView | None) -> None:
        if view is None or view.id in self._seen:
            return
        configured = self._context.views.supplied[view.id]
        if view.log_end and configured.settings.lets_go:
            self._pending[view.id] = configured
        if view.is_external or self._context.ownership.is_log_reconciled(view):
            self._seen.add(view.id)  # until then, it may still get the bucket's offsets and settings

    async def report(self, expiring: PartitionId | None = None) -> None:
        """Log the partitions that have appeared, and record the configuration. Call it before any records expire.

        A topic waits until all its partitions are loaded, unless records of the loaded *expiring* one are about to.
        """
        context = self._context
        if not context.held:  # the catalog may be out of date
            return
        async with self._reporting:
            self._pending = {part: view for part, view in self._pending.items() if part in context.views}
            unloaded = {part for part in self._pending if not context.catalog.is_loaded(part)}
            waiting_topics = {part.topic_id for part in unloaded}
            if expiring is not None and expiring not in unloaded:
                waiting_topics.discard(expiring.topic_id)
            ready = [part for part in self._pending if part not in unloaded and part.topic_id not in waiting_topics]
            views = [self._pending.pop(part) for part in ready]
            self._seen.update(ready)
            if views:
                await self._log_changes(views)
            if not self._is_recorded and not unloaded:
                with suppress(DiskFull):  # retention must go on, because it frees space
                    context.catalog.put(CATALOG_KEY, encode_limits(context.options.topics))
                    self._is_recorded = True

    async def _log_changes(self, views: Sequence[PartitionView]) -> None:
        context = self._context
        comparison = LimitComparison(
            catalog=context.catalog,
            before=decode_limits(self._previous),
            after=context.options.topics,
            policies=await context.policies.list_last_known() if context.options.has_source else None,
            is_watch_mode=context.options.watch is not None,
            now_ms=context.clock.now_ms(),
            read=operator.call,  # `pages.query` below loads the pages
        )
        current = [context.views.supplied.get(view.id, view) for view in views]
        try:
            changes = await context.pages.query(partial(comparison.list_changes, current))
        except (TierdError, OSError) as error:
            log.warning("cannot determine what the retention limits expire: %s; run `tierd retention`", error)
            return
        for message in describe_limit_changes(changes):
            log.warning("%s", message)
