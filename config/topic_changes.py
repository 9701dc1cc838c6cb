"""Classifies the changes of a topic's settings, and orders them so that an older copy never wins."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from tierd.config.topic_settings import TopicSettings


# --- Classifies a change of a topic's settings: whether it can lose records, and whether it evicts local segments.
def find_risks(old: TopicSettings, new: TopicSettings) -> Iterator[str]:
    """Yield a sentence for each way in which *new* deletes data that *old* keeps."""
    if shortens_retention(old, new):
        yield "records beyond the new retention limit are deleted, now and from now on"
    if new.compacted and not old.compacted:
        yield "compaction deletes every record that has no key or a later one with the same key; the amount is unknown"
    elif new.compacted:
        if (
            new.min_compaction_lag_ms < old.min_compaction_lag_ms
            or _is_lower(new.max_compaction_lag_ms, old.max_compaction_lag_ms)
            or new.min_cleanable_dirty_ratio < old.min_cleanable_dirty_ratio
        ):
            yield "compaction deletes superseded records sooner; the amount is unknown"
        if new.delete_retention_ms < old.delete_retention_ms:
            yield "compaction deletes tombstones sooner; the amount is unknown"
    if old.remote_storage_enable and new.tierd_delete_delay_ms < old.tierd_delete_delay_ms:
        yield "deleted records that can still be recovered from the bucket are removed sooner (see `tierd ls`)"


def shortens_retention(old: TopicSettings, new: TopicSettings) -> bool:
    """Whether a total limit becomes lower, or starts to apply."""
    if not old.deletes or not new.deletes:
        return new.lets_go
    return _is_lower(new.retention_ms, old.retention_ms) or _is_lower(new.retention_bytes, old.retention_bytes)


def shortens_local_retention(old: TopicSettings, new: TopicSettings) -> bool:
    """Whether a local limit becomes lower, or starts to apply because uploads begin."""
    if not new.remote_storage_enable:
        return False
    if not old.remote_storage_enable or (old.remote_log_copy_disable and not new.remote_log_copy_disable):
        return new.local_retention_ms is not None or new.local_retention_bytes is not None
    is_shorter = _is_lower(new.local_retention_ms, old.local_retention_ms)
    return is_shorter or _is_lower(new.local_retention_bytes, old.local_retention_bytes)


def _is_lower(limit: int | None, other: int | None) -> bool:
    return limit is not None and (other is None or limit < other)


# --- Orders the changes of a topic's settings, so that an older copy of them never replaces a newer one.
# Each setting that a client has changed or removed has a revision. It is the time of the change, raised above all
# earlier revisions of the topic, so a wrong clock cannot reorder the changes of one history. Settings are ordered one
# by one: a change to an outdated copy must not make its other settings look new.
Config = Mapping[str, str]
Revisions = Mapping[str, int]
"""By setting name. A setting has none if it is unchanged since the topic's creation, or an earlier release wrote it."""


@dataclass(frozen=True, slots=True)
class RevisedConfig:
    """A topic's explicit settings and their revisions."""

    config: Config
    revisions: Revisions

    def revise(self, config: Config, now_ms: int) -> RevisedConfig:
        """Return the successor that has the settings *config*."""
        revision = max(now_ms, 1 + max(self.revisions.values(), default=0))
        return RevisedConfig(config, {**self.revisions, **dict.fromkeys(_list_changed(self.config, config), revision)})

    def merge_later(self, other: RevisedConfig) -> RevisedConfig:
        """Take each setting from *other* that has a higher revision there."""
        later = {name: revision for name, revision in other.revisions.items() if revision > self.revisions.get(name, 0)}
        config = self.config
        for name in later:
            config = _with_setting(config, name, other.config)
        return RevisedConfig(config, {**self.revisions, **later})

    def merge(
        self, other: RevisedConfig, keeps_more: Callable[[Config, Config], bool], *, is_other_later: bool = False
    ) -> RevisedConfig:
        """Like `merge_later`, but where revisions decide nothing, take the value that keeps more records.

        *keeps_more* says whether its first argument keeps records that the second deletes. *is_other_later* means that
        a later run wrote *other*. That may have been an earlier release, which drops revisions.
        """
        merged = self.merge_later(other)
        config = merged.config
        for name in _list_changed(config, other.config):
            is_revised = self.revisions.get(name, 0) > other.revisions.get(name, 0)
            if is_revised and (name in other.revisions or not is_other_later):
                continue
            candidate = _with_setting(config, name, other.config)
            is_preferred = is_other_later and not is_revised
            if not keeps_more(config, candidate) and (is_preferred or keeps_more(candidate, config)):
                config = candidate
        return RevisedConfig(config, merged.revisions)


def _list_changed(old: Config, new: Config) -> list[str]:
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def _with_setting(config: Config, name: str, source: Config) -> Config:
    """Return *config* with the setting *name* as in *source*, which may lack it."""
    others = {other: text for other, text in config.items() if other != name}
    return {**others, name: source[name]} if name in source else others
