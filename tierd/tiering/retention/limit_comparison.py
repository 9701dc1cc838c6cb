"""Measures what a changed configuration expires, for `tierd config check` and the startup. Blocking."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.listing.page_loader import BlockingRead
from tierd.base.ids import Uuid
from tierd.config.source_policy import SourcePolicy
from tierd.config.topic_changes import shortens_retention
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS, TopicSettings
from tierd.status.limit_changes import LimitChange, Limits
from tierd.storage.recovery.directory_inspection import measure_segment, resolve_files
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.retention.change_preview import ChangedLog, RemovedRange, preview_stored_change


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
