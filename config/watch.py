"""Settings of watch mode: the Kafka broker beside which tierd runs, and what of its data is archived."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Final

from tierd.config.kinds import BYTES, MILLIS, Choice, Number, Switch
from tierd.config.places import Addresses, HostPort, Place, Places
from tierd.config.resolve import LOCAL_ONLY_TOPICS
from tierd.config.section import Section, Setting
from tierd.config.topic import HOUR_MS

LINKS: Final = "links"
DESCRIPTORS: Final = "descriptors"
CLIENT: Final = "watch.client"
_SECRETS: Final = ("password", "secret", "key.pem")


@dataclass(frozen=True, slots=True)
class ClientProperties:
    """Properties of librdkafka by name, as texts. Those that are secret are neither shown nor in any `repr`."""

    values: Mapping[str, str] = field(default_factory=dict, repr=False)


def is_secret(name: str) -> bool:
    return any(part in name for part in _SECRETS)


@dataclass(frozen=True, slots=True)
class Properties:
    """A table of names and texts that somebody else gives a meaning to."""

    @property
    def allowed(self) -> str:
        return "table of texts"

    def read(self, raw: object) -> ClientProperties:
        if isinstance(raw, ClientProperties):
            return raw
        if not isinstance(raw, Mapping) or not all(isinstance(one, str | int | float) for one in raw.values()):
            raise ValueError("not a table of texts, numbers, true and false")
        return ClientProperties(
            {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in raw.items()}
        )

    def show(self, value: object) -> str:
        values = value.values if isinstance(value, ClientProperties) else {}
        return ", ".join(f"{name}={'(secret)' if is_secret(name) else one}" for name, one in values.items())


@dataclass(frozen=True, slots=True)
class Patterns:
    """Names of topics with `*` and `?`, written with commas or as a list."""

    @property
    def allowed(self) -> str:
        return "names such as orders-*, with commas or as a list"

    def read(self, raw: object) -> tuple[str, ...]:
        several = raw if isinstance(raw, list | tuple) else str(raw).split(",")
        return tuple(text for text in (str(one).strip() for one in several) if text)

    def show(self, value: object) -> str:
        return ",".join(value) if isinstance(value, tuple) else str(value)


class Watch(Section):
    """The broker that is watched."""

    kafka_config: Annotated[
        Path | None,
        Setting(
            "watch.kafka.config",
            Place(),
            "In mode watch: server.properties of the Kafka broker on this machine. Its log directories, its node id "
            "and where it answers are taken from there, unless they are said here.",
        ),
    ] = None
    log_dirs: Annotated[
        tuple[Path, ...],
        Setting(
            "watch.log.dirs", Places(none=True), "Kafka's log directories (--data in mode watch). Nothing writes there."
        ),
    ] = ()
    bootstrap: Annotated[
        tuple[HostPort, ...],
        Setting(
            "watch.bootstrap",
            Addresses(),
            "Where the Kafka cluster answers: the broker on this machine, and others for when that is down.",
        ),
    ] = ()
    client: Annotated[
        ClientProperties,
        Setting(
            CLIENT,
            Properties(),
            "How it is spoken to: properties of librdkafka, such as security.protocol, sasl.username, sasl.password "
            "and ssl.ca.location. Passwords never with --set.",
        ),
    ] = ClientProperties()
    include: Annotated[
        tuple[str, ...], Setting("watch.topics.include", Patterns(), "Topics that are archived: all or only such.")
    ] = ("*",)
    exclude: Annotated[
        tuple[str, ...],
        Setting("watch.topics.exclude", Patterns(), "Topics that are not, of those. Kafka's own never are."),
    ] = ()
    compacted: Annotated[
        bool,
        Setting(
            "watch.compacted",
            Switch(),
            "Also archive topics with cleanup.policy=compact: what the bucket then has is each segment as it was when "
            "it was first seen closed.",
        ),
    ] = False
    pin: Annotated[
        str,
        Setting(
            "watch.pin",
            Choice((LINKS, DESCRIPTORS)),
            "What keeps closed segments until the bucket has them, whatever Kafka deletes: hard links, or open files "
            "where the system allows no links. Those end with tierd: what Kafka deletes before the next start and the "
            "bucket does not have is lost.",
        ),
    ] = LINKS
    pin_dirs: Annotated[
        tuple[Path, ...],
        Setting(
            "watch.pin.dir",
            Places(none=True),
            "Where these links are: outside of the log directory, on the same file system. With several log "
            "directories a list, in their order. Not set: <log directory>.tierd-pins for each.",
        ),
    ] = ()
    """As many as log directories."""
    pin_max_bytes: Annotated[
        int | None,
        Setting(
            "watch.pin.max.bytes",
            Number(0, unit=BYTES, none=0),
            "Most disk space that may be taken by what Kafka has deleted and the bucket does not have yet. 0: as much "
            "as there is.",
        ),
    ] = None
    vouched: Annotated[
        tuple[str, ...],
        Setting(
            "watch.pin.vouched",
            Patterns(),
            "Topics whose pins are archived although the cluster can no longer say that it acknowledged them.",
        ),
    ] = ()
    rescan_ms: Annotated[
        int,
        Setting(
            "watch.rescan.interval.ms",
            Number(100, HOUR_MS, MILLIS),
            "Longest time between two looks at the log directories. The system tells of changes before that; this is "
            "for those that it does not tell of. Keep it below Kafka's file.delete.delay.ms.",
        ),
    ] = 10_000

    def wants(self, topic: str) -> bool:
        return wants(topic, self.include, self.exclude)

    def client_properties(self) -> dict[str, str]:
        """For librdkafka's clients: where the cluster is, and how it is spoken to."""
        return {"bootstrap.servers": ",".join(map(str, self.bootstrap)), **self.client.values}


def wants(topic: str, include: Iterable[str], exclude: Iterable[str]) -> bool:
    """Whether a topic is to be archived, by its name alone; whether it is compacted only the cluster says."""
    return (
        topic not in LOCAL_ONLY_TOPICS
        and any(fnmatchcase(topic, one) for one in include)
        and not any(fnmatchcase(topic, one) for one in exclude)
    )
