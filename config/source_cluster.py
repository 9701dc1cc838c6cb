"""Settings of watch mode and mirror mode: the Kafka cluster, and which of its topics are archived."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final

from tierd.base.text import list_some
from tierd.config.location_types import Addresses, FilePath, FilePaths, HostPort
from tierd.config.problems import Section, Setting
from tierd.config.topic_names import SCHEMAS_TOPIC, find_unmatched, matches_any
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.config.topic_settings import HOUR_MS
from tierd.config.units import parse_list
from tierd.config.value_types import BYTES, BYTES_PER_SECOND, MILLIS, Boolean, Choice, Number

# --- Settings of watch mode: the Kafka broker to watch, and which of its topics are archived.
LINKS: Final = "links"
DESCRIPTORS: Final = "descriptors"
CLIENT: Final = "watch.client"
_SECRETS: Final = ("password", "secret", "key.pem", "jaas.config", "keystore.key")


@dataclass(frozen=True, slots=True)
class ClientProperties:
    """librdkafka properties as strings. Secret values are never displayed or included in a `repr`."""

    values: Mapping[str, str] = field(default_factory=dict, repr=False)


def is_secret(name: str) -> bool:
    return any(part in name for part in _SECRETS)


def is_confidential(name: str) -> bool:
    """Whether a client property is a secret or may contain one, so that its value is never displayed."""
    return is_secret(name) or name.endswith(("passphrase", ".key", "jaas.config", "oauthbearer.config", "user.info"))


@dataclass(frozen=True, slots=True)
class Properties:
    """The type of a table of free-form properties, which tierd passes to librdkafka."""

    allowed = "table"

    def read(self, raw: object) -> ClientProperties:
        if isinstance(raw, ClientProperties):
            return raw
        if not isinstance(raw, Mapping) or not all(isinstance(item, str | int | float) for item in raw.values()):
            raise ValueError("expected a table of strings, numbers and booleans")
        return ClientProperties(
            {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in raw.items()}
        )

    def show(self, value: object) -> str:
        values = value.values if isinstance(value, ClientProperties) else {}
        return ", ".join(f"{name}={'(secret)' if is_confidential(name) else text}" for name, text in values.items())


@dataclass(frozen=True, slots=True)
class Patterns:
    """The type of a list of topic name patterns with `*` and `?`, written with commas or as a TOML list."""

    allowed = "list of patterns such as orders-*"

    def read(self, raw: object) -> tuple[str, ...]:
        return tuple(parse_list(raw, patterns=True))

    def show(self, value: object) -> str:
        return ",".join(value) if isinstance(value, tuple) else str(value)


class Watch(Section):
    kafka_config: Annotated[
        Path | None,
        Setting(
            "watch.kafka.config",
            FilePath(),
            "The local Kafka broker's server.properties. It provides the defaults for watch.log.dirs, node.id and "
            "watch.bootstrap.",
        ),
    ] = None
    log_dirs: Annotated[
        tuple[Path, ...],
        Setting(
            "watch.log.dirs", FilePaths(none=True), "Kafka's log directories (--data). tierd never writes to them."
        ),
    ] = ()
    bootstrap: Annotated[
        tuple[HostPort, ...],
        Setting("watch.bootstrap", Addresses(), "Bootstrap servers: the local broker, and others for when it is down."),
    ] = ()
    client_config: Annotated[
        Path | None,
        Setting(
            "watch.client.config",
            FilePath(),
            "File of Java or librdkafka properties for connecting to Kafka (--client-config). Other watch.client "
            "settings override it.",
        ),
    ] = None
    client: Annotated[
        ClientProperties,
        Setting(
            CLIENT,
            Properties(),
            "librdkafka properties for connecting to Kafka, such as security.protocol and sasl.username. Passwords "
            "cannot be given with --set.",
        ),
    ] = ClientProperties()
    include: Annotated[
        tuple[str, ...],
        Setting("watch.topics.include", Patterns(), "Topics to archive, besides _schemas."),
    ] = ("*",)
    exclude: Annotated[
        tuple[str, ...],
        Setting("watch.topics.exclude", Patterns(), "Topics to skip. Internal topics are always skipped."),
    ] = ()
    deleted_topics_retention: Annotated[
        bool,
        Setting(
            "watch.deleted.topics.retention",
            Boolean(),
            'Apply the retention limits in [topics."NAME"] and patterns to topics that Kafka has deleted. Otherwise '
            "they stay in the archive indefinitely.",
        ),
    ] = False
    pin: Annotated[
        str,
        Setting(
            "watch.pin",
            Choice((LINKS, DESCRIPTORS)),
            "How closed segments are preserved until they are uploaded: hard links, or open descriptors where links "
            "are not permitted. With descriptors, segments that Kafka deletes before the upload are lost if tierd "
            "stops.",
        ),
    ] = LINKS
    pin_dirs: Annotated[
        tuple[Path, ...],
        Setting(
            "watch.pin.dir",
            FilePaths(none=True),
            "Directories for the hard links: one per log directory, in the same order, outside it and on the same "
            "file system. Not set: <log directory>.tierd-pins.",
        ),
    ] = ()
    pin_max_bytes: Annotated[
        int | None,
        Setting(
            "watch.pin.max.bytes",
            Number(0, unit=BYTES, none=0),
            "Maximum disk space for pinned segments that Kafka has deleted and that are not uploaded yet. 0: no limit.",
        ),
    ] = None
    rescan_ms: Annotated[
        int,
        Setting(
            "watch.rescan.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Interval between scans of the log directories and refreshes of the cluster's leaders and in-sync "
            "replicas, for changes that inotify does not show. Keep it below Kafka's file.delete.delay.ms.",
        ),
    ] = 10_000

    def wants(self, topic: str) -> bool:
        """Return whether the include and exclude patterns select *topic* for archiving."""
        return is_archived_by_name(topic, self.include, self.exclude)

    def client_properties(self) -> dict[str, str]:
        """Return the configuration for librdkafka clients."""
        return {"bootstrap.servers": ",".join(map(str, self.bootstrap)), **self.client.values}


def is_topic_selected(topic: str, include: Iterable[str], exclude: Iterable[str]) -> bool:
    """Return whether *topic* is selected by name."""
    return topic not in LOCAL_ONLY_TOPICS and matches_any(topic, include) and not matches_any(topic, exclude)


def is_archived_by_name(topic: str, include: Iterable[str], exclude: Iterable[str]) -> bool:
    """Like `is_topic_selected`, but the schemas need no include pattern, because other topics depend on them."""
    return is_topic_selected(topic, (*include, SCHEMAS_TOPIC), exclude)


# --- Settings of mirror mode: the Kafka cluster to fetch from, and which of its topics are archived.
class Mirror(Section):
    bootstrap: Annotated[
        tuple[HostPort, ...],
        Setting("mirror.bootstrap", Addresses(), "Bootstrap servers of the source cluster (--bootstrap)."),
    ] = ()
    client_config: Annotated[
        Path | None,
        Setting(
            "mirror.client.config",
            FilePath(),
            "File of Java or librdkafka properties for connecting to the source (--client-config).",
        ),
    ] = None
    client: Annotated[
        ClientProperties,
        Setting(
            "mirror.client",
            Properties(),
            "Client properties that override the file, such as client.rack. Passwords cannot be given with --set.",
        ),
    ] = ClientProperties()
    include: Annotated[
        tuple[str, ...], Setting("mirror.topics.include", Patterns(), "Topics to archive, besides _schemas.")
    ] = ("*",)
    exclude: Annotated[
        tuple[str, ...],
        Setting("mirror.topics.exclude", Patterns(), "Topics to skip. Internal topics are always skipped."),
    ] = ()
    bytes_per_second: Annotated[
        int | None,
        Setting(
            "mirror.fetch.bytes.per.second",
            Number(0, unit=BYTES_PER_SECOND, none=0),
            "Rate limit for fetching from the source.",
        ),
    ] = None
    refresh_ms: Annotated[
        int,
        Setting(
            "mirror.refresh.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Interval between checks of the source for new and deleted topics and new partitions.",
        ),
    ] = 10_000

    def wants(self, topic: str) -> bool:
        """Return whether the include and exclude patterns select *topic* for archiving."""
        return is_archived_by_name(topic, self.include, self.exclude)

    def client_properties(self) -> dict[str, str]:
        """Return the client properties that override those in `client_config`."""
        return {"bootstrap.servers": ",".join(map(str, self.bootstrap)), **self.client.values}


# --- Finds the include and exclude patterns that match no topic of a cluster. They may be regular expressions.
def describe_unmatched(
    table: str, include: Sequence[str], exclude: Sequence[str], topics: Collection[str]
) -> list[str]:
    """Return a note for each such pattern. *table* names the settings that have the patterns."""
    archived = {topic for topic in topics if is_archived_by_name(topic, include, exclude)}
    not_included = {topic for topic in topics if topic not in archived and is_topic_selected(topic, ("*",), exclude)}
    specific = [pattern for pattern in include if pattern != "*"]  # a new cluster has no topics
    return [
        *_describe(f"{table}.topics.exclude", find_unmatched(exclude, topics), archived, "archived"),
        *_describe(f"{table}.topics.include", find_unmatched(specific, topics), not_included, "not archived"),
    ]


def _describe(setting: str, patterns: Sequence[str], affected: Collection[str], state: str) -> Iterator[str]:
    for pattern in patterns:
        note = f"{setting}: {pattern!r} matches no topic"
        if names := _match_as_regex(pattern, affected):
            note += (
                f"; as a regular expression it would match {list_some(names)}, which {'are' if names[1:] else 'is'} "
                f"{state}; patterns use *, ? and [a-z], so write * for .*"
            )
        yield note


def _match_as_regex(pattern: str, topics: Collection[str]) -> list[str]:
    try:
        return sorted(filter(re.compile(pattern).fullmatch, topics))
    except re.error, OverflowError:
        return []
