"""The documents of `tierd topics list` and `describe` for a stopped daemon.

In own mode, the topics are in the registry. In watch mode and archive mode, they are read from the bucket.
"""

from contextlib import closing
from dataclasses import replace
from typing import Any

from tierd.archive.inventory.temporary_inventory import open_inventory
from tierd.base.errors import UsageError
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.model import Settings
from tierd.config.modes import describe_mode
from tierd.config.state_files import REGISTRY
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_precedence import TopicDefaults
from tierd.daemon.offline.state_reader import ASSUMED_DEFAULTS
from tierd.daemon.registry_state import stored_mode, stored_remote
from tierd.daemon.remote_binding import with_stored_remote
from tierd.daemon.topics.description import UnknownTopic, describe_kafka_topic, describe_topic, summarize_topic
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.status.views import ArchivedTopic

_STOPPED_NOTE = f"tierd is not running, so {ASSUMED_DEFAULTS}"


class StoredTopics:
    """The topics of a stopped daemon. Raises StartRefused if the registry cannot be read."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.mode, url = settings.mode, settings.remote.url
        self.registered: list[TopicRow] = []
        if (path := settings.state_dir / REGISTRY).exists():
            with closing(Registry.open(path)) as registry:
                self.mode, url = stored_mode(registry) or self.mode, stored_remote(registry) or url
                self.registered = registry.topics()
        mirrored = describe_mode(self.mode).mirrors_cluster
        self._defaults = replace(settings.topic_defaults, tiering=url is not None, mirrored=mirrored)

    def list_topics(self) -> dict[str, Any]:
        rows = (
            self.registered if describe_mode(self.mode).owns_logs else [*self.registered, *self._read_bucket(None)[0]]
        )
        topics = [summarize_topic(row, self._defaults, self.mode) for row in sorted(rows, key=lambda row: row.name)]
        return {"running": False, "mode": self.mode, "notes": [_STOPPED_NOTE], "topics": topics}

    def describe(self, name: str) -> dict[str, Any]:
        rows, kafka = self.registered, None
        if not describe_mode(self.mode).owns_logs and all(row.name != name for row in rows):
            rows, kafka = self._read_bucket(name)
        row = next((row for row in rows if row.name == name), None)
        if row is None:
            raise UnknownTopic(name)
        document = describe_topic(row, self._defaults, self.mode) | {"kafka": describe_kafka_topic(row, kafka)}
        return {"running": False, "mode": self.mode, "notes": [_STOPPED_NOTE], **document}

    def _read_bucket(self, name: str | None) -> tuple[list[TopicRow], KafkaTopicFile | None]:
        """Return all topics, or those that *name* may refer to together with Kafka's settings."""
        settings = with_stored_remote(self._settings)
        if settings.remote.url is None:
            raise UsageError(
                f"tierd is not running, and in {self.mode} mode the topics are in the bucket: pass -c with a "
                "configuration file that sets remote.url"
            )
        with open_inventory(settings, settings.remote.url) as inventory:
            inventory.reads_history = False
            topics = inventory.scan(names=None if name is None else {name, name.rpartition(".")[0] or name})
            kafka = None if name is None else read_kafka_topic_settings(inventory.bucket.store, inventory.bucket.keys)
        return [_to_row(topic, self._defaults) for topic in topics.values()], kafka


def _to_row(topic: ArchivedTopic, defaults: TopicDefaults) -> TopicRow:
    """Return the topic as the daemon serves it, which ignores invalid settings."""
    try:
        config = defaults.check(topic.name, topic.config, adopted=True)
    except TopicConfigError:
        config = {}
    return TopicRow(
        id=topic.topic_id,
        name=topic.name,
        partitions=len(topic.partitions),
        created_ms=topic.created_ms,
        config=config,
        adopted=True,
    )
