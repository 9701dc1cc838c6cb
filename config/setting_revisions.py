"""Orders the changes of a topic's settings, so that an older copy of them never replaces a newer one.

Each setting that a client has changed or removed has a revision. It is the time of the change, raised above all earlier
revisions of the topic, so a wrong clock cannot reorder the changes of one history. Settings are ordered one by one:
a change to an outdated copy must not make its other settings look new.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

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
