"""The documents of `tierd topics list` and `describe` for a stopped daemon.

In own mode, the topics are in the registry. In watch mode and archive mode, they are read from the bucket.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from typing import Any

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import TierdError, UsageError
from tierd.base.files import path_exists
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.model import Settings
from tierd.config.modes import Mode, describe_mode
from tierd.config.state_files import REGISTRY
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_precedence import TopicDefaults
from tierd.daemon import registry_state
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
from tierd.reader.inventory.bucket_inventory import BucketInventory, open_inventory
from tierd.reader.inventory.partition_scanner import FOR_LISTING, FOR_STATUS, ScanOptions
from tierd.reader.inventory.recovery_point import RecoveryReader
from tierd.reader.inventory.wal_status import add_logged_ends, build_stopped_row, list_tail_problems, read_current_tail
from tierd.remote.format.claims import read_archive
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.format.views import ArchivedTopic
from tierd.status.document import TIERER_WAIT_S, StatusDocument
from tierd.status.recovery_point import RecoveryState, RecoveryStatus, find_recovery_problem
from tierd.status.wal_report import create_wal_row
from tierd.tiering.context.source_policies import index_policies, load_policies
from tierd.tiering.retention.deleted_records import list_from_scan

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


# --- The recovery point of a stopped daemon's archive. Only the bucket knows it, because other nodes may still run.
_TOO_SLOW = f"the bucket was not read within {TIERER_WAIT_S:.0f} s; try `tierd status --remote URL`"
_OnScan = Callable[[BucketInventory], None]


def add_bucket_status(document: StatusDocument, settings: Settings, clock: Clock) -> None:
    """Set the recovery point, the write-ahead log and, if they need a scan, the deleted records that it shows."""

    def add_deleted_records(inventory: BucketInventory) -> None:
        document["deleted_records"] = list(map(asdict, list_from_scan(inventory)))

    mode = describe_mode(document["mode"])
    if mode.accepts_writes:
        recovery = _read_own_recovery(settings, clock, has_partitions=bool(document["partitions"]))
    else:
        recovery = read_offline_recovery(settings, mode, clock, add_deleted_records)
    document["recovery_point"] = recovery.row(clock.now_ms())
    is_judged = mode.has_source and recovery.state is not RecoveryState.UNKNOWN
    if is_judged and (problem := find_recovery_problem(recovery, clock.now_ms())) is not None:
        document["problems"].append(problem.row())
    add_wal_status(document, settings, clock)


def _read_own_recovery(settings: Settings, clock: Clock, *, has_partitions: bool) -> RecoveryStatus:
    """Own mode's recovery point follows from its directories, unless they are new and the bucket has an archive."""
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return RecoveryStatus(state=RecoveryState.EMPTY)
    if has_partitions or _has_archive_id(settings):
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            archive = read_archive(inventory.bucket.store, inventory.bucket.keys)
    except TierdError as error:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error=str(error))
    if archive is None:
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    reason = f"{inventory.bucket.url} holds an archive, but the data directory is empty; run `tierd doctor`"
    return RecoveryStatus(state=RecoveryState.UNKNOWN, error=reason)


def _has_archive_id(settings: Settings) -> bool:
    with Registry.open_read_only(settings.state_dir / REGISTRY) as registry:
        return registry is not None and registry_state.archive_id(registry) is not None


def add_wal_status(document: StatusDocument, settings: Settings, clock: Clock) -> None:
    """Add what the write-ahead log has, if *settings* turn it on. Blocks for a few seconds at most."""
    interval_ms = settings.remote.wal_interval_ms
    if interval_ms is None or not describe_mode(document["mode"]).owns_logs:
        return
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            tail = read_current_tail(inventory.bucket)
    except TierdError as error:
        document["wal"] = create_wal_row(clock.now_ms(), interval_ms=interval_ms, error=str(error))
    else:
        document["wal"] = build_stopped_row(tail, document["partitions"], interval_ms, clock.now_ms())
        add_logged_ends(tail, document["partitions"], is_mirror=describe_mode(document["mode"]).mirrors_cluster)
        document["problems"] += [problem.row() for problem in list_tail_problems(tail)]


def read_offline_recovery(
    settings: Settings, mode: Mode, clock: Clock, on_scan: _OnScan = lambda _: None
) -> RecoveryStatus:
    """For all but own mode. Blocks for a few seconds at most. The state is UNKNOWN if the bucket cannot be read."""
    settings = with_stored_remote(settings)
    if settings.remote.url is None:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error="no bucket is given; use --config or --remote")
    try:
        with open_with_deadline(settings, settings.remote.url, clock) as inventory:
            if not mode.mirrors_cluster:
                inventory.scan(FOR_STATUS, depth=FOR_LISTING)
                on_scan(inventory)
            return RecoveryReader(inventory.bucket, inventory.catalog, clock).read(inventory.topics.values())
    except TierdError as error:
        return RecoveryStatus(state=RecoveryState.UNKNOWN, error=str(error))


@contextmanager
def open_with_deadline(
    settings: Settings, url: str, clock: Clock, too_slow: str = _TOO_SLOW
) -> Iterator[BucketInventory]:
    """Interrupt the block's requests after a few seconds, with the message *too_slow*. Raise TierdError if it fails."""
    deadline_ms = clock.monotonic_ms() + TIERER_WAIT_S * 1000
    try:
        with open_inventory(settings, url) as inventory:
            interruption = threading.Timer(TIERER_WAIT_S, inventory.bucket.store.close)
            interruption.start()
            try:
                yield inventory
            finally:
                interruption.cancel()
    except (TierdError, OSError) as error:
        is_late = clock.monotonic_ms() >= deadline_ms
        raise TierdError(too_slow if is_late else str(error)) from error
