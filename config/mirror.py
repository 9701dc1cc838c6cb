"""Settings of mirror mode: the Kafka cluster to fetch from, and which of its topics are archived."""

from pathlib import Path
from typing import Annotated

from tierd.config.location_types import Addresses, FilePath, HostPort
from tierd.config.section import Section, Setting
from tierd.config.topic_settings import HOUR_MS
from tierd.config.value_types import BYTES_PER_SECOND, MILLIS, Number
from tierd.config.watch import ClientProperties, Patterns, Properties, is_archived_by_name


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
