"""The documents of `tierd topics list` and `describe` for a stopped daemon.

In own mode, the topics are in the registry. In watch mode and archive mode, they are read from the bucket.
"""

from contextlib import closing
from dataclasses import replace
from typing import Any

from tierd.archive.inventory.scan_options import ScanOptions
from tierd.archive.inventory.temporary_inventory import open_inventory
from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError, UsageError
from tierd.base.files import path_exists
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.model import Settings
from tierd.config.modes import describe_mode
from tierd.config.state_files import REGISTRY
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_precedence import TopicDefaults
from tierd.daemon.offline.recovery_point import open_with_deadline
from tierd.daemon.offline.state_reader import ASSUMED_DEFAULTS, open_catalog
from tierd.daemon.registry_state import stored_mode, stored_remote
from tierd.daemon.remote_binding import with_stored_remote
from tierd.daemon.topics.description import (
    Policies,
    UnknownTopic,
    describe_topic,
    explain_exemptions,
    explain_unread_settings,
    index_kafka_topics,
    summarize_topic,
)
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.core.source_policies import index_policies, load_policies

_STOPPED_NOTE = f"tierd is not running, so {ASSUMED_DEFAULTS}"


class StoredTopics:
    """The topics of a stopped daemon. Raises StartRefused if the registry cannot be read."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.mode, url = settings.mode, settings.remote.url
        self.registered: list[TopicRow] = []
        if path_exists(path := settings.state_dir / REGISTRY):
            with closing(Registry.open(path)) as registry:
                self.mode, url = stored_mode(registry) or self.mode, stored_remote(registry) or url
                self.registered = registry.topics()
        mirrored = describe_mode(self.mode).mirrors_cluster
        self._defaults = replace(settings.topic_defaults, tiering=url is not None, mirrored=mirrored)

    def list_topics(self) -> dict[str, Any]:
        notes = [_STOPPED_NOTE]
        owns_logs = describe_mode(self.mode).owns_logs
        archived, kafka = ([], self._read_source_settings(notes)) if owns_logs else self._read_bucket(None)
        rows = sorted([*self.registered, *archived], key=lambda row: row.name)
        policies, in_kafka = self._find_policies(kafka), index_kafka_topics(kafka)
        topics = [summarize_topic(row, self._defaults, self.mode, policies, in_kafka.get(row.id)) for row in rows]
        notes += explain_exemptions(rows, self._defaults, self.mode, policies)
        return {"running": False, "mode": self.mode, "notes": notes, "topics": topics}

    def describe(self, name: str, *, needs_kafka: bool = True) -> dict[str, Any]:
        """Return the description of a topic.

        Without *needs_kafka*, a registered topic is described without a request to the bucket.
        """
        rows, kafka, notes = self.registered, None, [_STOPPED_NOTE]
        if not describe_mode(self.mode).owns_logs and all(row.name != name for row in rows):
            rows, kafka = self._read_bucket(name)
        elif needs_kafka:
            kafka = self._read_source_settings(notes)
        row = next((row for row in rows if row.name == name), None)
        if row is None:
            raise UnknownTopic(name)
        policies = self._find_policies(kafka)
        document = describe_topic(row, self._defaults, self.mode, policies, kafka)
        notes += explain_exemptions([row], self._defaults, self.mode, policies)
        return {"running": False, "mode": self.mode, "notes": notes, **document}

    def _read_source_settings(self, notes: list[str]) -> KafkaTopicFile | None:
        """Return the settings of a mirror's source. If the bucket cannot be read, add the cause to *notes*."""
        if not describe_mode(self.mode).mirrors_cluster:
            return None
        settings = with_stored_remote(self._settings)
        if settings.remote.url is None:
            return None
        try:
            with open_with_deadline(settings, settings.remote.url, SystemClock(), "timed out") as inventory:
                return read_kafka_topic_settings(inventory.bucket.store, inventory.bucket.keys)
        except TierdError as error:
            notes.append(explain_unread_settings(error))
            return None

    def _find_policies(self, kafka: KafkaTopicFile | None) -> Policies:
        if not describe_mode(self.mode).mirrors_cluster:
            return {} if kafka is None else index_policies(kafka.topics)
        with open_catalog(self._settings) as catalog:
            return load_policies(catalog)

    def _read_bucket(self, name: str | None) -> tuple[list[TopicRow], KafkaTopicFile | None]:
        """Return all topics, or those that *name* may refer to, together with Kafka's settings."""
        settings = with_stored_remote(self._settings)
        if settings.remote.url is None:
            raise UsageError(
                f"tierd is not running, and in {self.mode} mode the topics are in the bucket: pass -c with a "
                "configuration file that sets remote.url"
            )
        with open_inventory(settings, settings.remote.url) as inventory:
            names = None if name is None else {name, name.rpartition(".")[0] or name}
            topics = inventory.scan(ScanOptions(reads_history=False), names=names)
            needs_settings = name is not None or describe_mode(self.mode).has_source
            kafka = read_kafka_topic_settings(inventory.bucket.store, inventory.bucket.keys) if needs_settings else None
        return [_to_row(topic, self._defaults) for topic in topics.values()], kafka


def _to_row(topic: ArchivedTopic, defaults: TopicDefaults) -> TopicRow:
    """Return the topic as the daemon serves it, which ignores invalid settings."""
    try:
        config = defaults.check_stored(topic.name, topic.config, adopted=True)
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
