"""The watch mode settings within `TiererOptions`, which the process that accesses the bucket receives at startup."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tierd.config.watch import LINKS, Watch, is_archived_by_name, is_topic_selected
from tierd.kafka_client.client_properties import load_source_properties


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOptions:
    log_dirs: tuple[Path, ...]
    """Kafka's log directories. They are never written to."""
    pin_dirs: tuple[Path, ...]
    """One for each log directory, on the same file system."""
    pin_by_links: bool
    pin_max_bytes: int | None
    include: tuple[str, ...]
    exclude: tuple[str, ...]
    rescan_ms: int
    client: Mapping[str, str]
    """The properties for connecting to the cluster."""
    vouched: tuple[str, ...] = ()
    deleted_topics_retention: bool = False

    def is_selected(self, topic: str) -> bool:
        """Return whether the topic's name passes the include and exclude patterns."""
        return is_archived_by_name(topic, self.include, self.exclude)

    def is_included(self, topic: str) -> bool:
        """Return whether an include pattern matches. `_schemas` can be selected without one."""
        return is_topic_selected(topic, self.include, ())

    def is_vouched_for(self, topic: str) -> bool:
        return is_topic_selected(topic, self.vouched, ())


def watch_options(watch: Watch) -> WatchOptions:
    """Build the options from startup settings, in which all directories are resolved."""
    return WatchOptions(
        log_dirs=watch.log_dirs,
        pin_dirs=watch.pin_dirs,
        pin_by_links=watch.pin == LINKS,
        pin_max_bytes=watch.pin_max_bytes,
        include=watch.include,
        exclude=watch.exclude,
        vouched=watch.vouched,
        deleted_topics_retention=watch.deleted_topics_retention,
        rescan_ms=watch.rescan_ms,
        client=load_source_properties(watch),
    )
