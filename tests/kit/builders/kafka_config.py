"""Reads all values of a server.properties at once, so that a test can compare them."""

from dataclasses import dataclass
from pathlib import Path

from tierd.config.broker_defaults import ServerProperties
from tierd.config.location_types import HostPort


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaConfig:
    log_dirs: tuple[Path, ...]
    node_id: int | None
    """None if Kafka generates the id, which is possible before 4.0."""
    bootstrap: HostPort | None
    """A client listener, preferably PLAINTEXT. None if the node is not a broker."""
    security_protocol: str
    """The security protocol of that listener."""
    listeners: tuple[HostPort, ...] = ()
    """Every address that it binds, including controller listeners."""


def parse_kafka_config(text: str) -> KafkaConfig:
    """Read all values of `ServerProperties` at once. Raise ValueError if any is invalid or unresolved."""
    broker = ServerProperties(text)
    listener = broker.choose_client_listener()
    return KafkaConfig(
        log_dirs=broker.read_log_dirs(),
        node_id=broker.read_node_id(),
        bootstrap=None if listener is None else listener.address,
        security_protocol="PLAINTEXT" if listener is None else listener.security_protocol,
        listeners=broker.read_bound_addresses(),
    )
