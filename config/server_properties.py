"""Reads the log directories, node id and listeners from a Kafka broker's server.properties, for watch mode."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from tierd.base.java_properties import parse_properties
from tierd.config.input_files import read_properties_text
from tierd.config.kafka_properties import KafkaProperties
from tierd.config.location_types import LOOPBACK, HostPort

_DEFAULT_LOG_DIR: Final = "/tmp/kafka-logs"  # noqa: S108 - Kafka's own default
_DEFAULT_PORT: Final = 9092
_WILDCARD: Final = "0.0.0.0"  # noqa: S104 - describes the broker; nothing is bound here
_PLAINTEXT: Final = "PLAINTEXT"
_PROTOCOLS: Final = (_PLAINTEXT, "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_PROTOCOL_MAP: Final = "listener.security.protocol.map"
_ADDRESS = re.compile(r"\[?(?P<host>[\w%.:-]*)\]?:(?P<port>[0-9]+)", re.ASCII)
"""Kafka also accepts an IPv6 address without brackets."""


class ClientListener(NamedTuple):
    address: HostPort
    security_protocol: str


class ServerProperties:
    """Each method reads only the properties that it needs, and raises ValueError if one is invalid or unresolved."""

    def __init__(self, text: str) -> None:
        """Raises ValueError."""
        entries = parse_properties(text)
        self._properties = KafkaProperties(entries, is_broker_file=True)
        self._may_be_kafka_2 = "process.roles" not in entries

    def read_log_dirs(self) -> tuple[Path, ...]:
        name = "log.dirs" if self._properties.get_list("log.dirs") else "log.dir"
        paths = self._properties.get_list(name) or [_DEFAULT_LOG_DIR]
        if any("\0" in path for path in paths):
            raise self._properties.explain_invalid(name, "a list of paths")
        return tuple(map(Path, paths))

    def read_node_id(self) -> int | None:
        """Return None if Kafka generates the id, which is possible before 4.0."""
        for name in ("node.id", "broker.id"):
            node_id = self._properties.get_int(name)
            if node_id is not None and node_id >= 0:
                return node_id
        return None

    def read_bound_addresses(self) -> tuple[HostPort, ...]:
        """Return every address that the node binds, including those of controller listeners."""
        return tuple(self._read_bound_listeners().values())

    def choose_client_listener(self) -> ClientListener | None:
        """Return the first PLAINTEXT listener for clients, or else the first one. A controller has none."""
        controllers = {name.upper() for name in self._properties.get_list("controller.listener.names")}
        addresses = self._read_advertised_listeners()
        names = [name for name in addresses if name not in controllers]
        if not names:
            return None
        protocols = self._read_protocols()
        chosen = min(names, key=lambda name: protocols.get(name) != _PLAINTEXT)
        if protocols.get(chosen) not in _PROTOCOLS:
            raise self._properties.explain_invalid(_PROTOCOL_MAP, "a list with a security protocol for every listener")
        address = addresses[chosen]
        if address.port == 0:
            raise ValueError("the listener for clients has port 0, so Kafka chooses its port at startup")
        return ClientListener(HostPort(LOOPBACK, address.port) if address.is_wildcard else address, protocols[chosen])

    def _read_protocols(self) -> dict[str, str]:
        """Return the security protocols by listener name. A listener that is named after a protocol needs no entry."""
        mapped = {name.upper(): protocol.upper() for name, protocol in self._properties.get_map(_PROTOCOL_MAP).items()}
        return {protocol: protocol for protocol in _PROTOCOLS} | mapped

    def _read_bound_listeners(self) -> dict[str, HostPort]:
        return self._read_listeners("listeners") or self._read_kafka_2_listener("")

    def _read_advertised_listeners(self) -> dict[str, HostPort]:
        if listeners := self._read_listeners("advertised.listeners"):
            return listeners
        if self._get_kafka_2_value("advertised.host.name") or self._get_kafka_2_value("advertised.port"):
            return self._read_kafka_2_listener("advertised.")
        return self._read_bound_listeners()

    def _read_listeners(self, name: str) -> dict[str, HostPort]:
        """Return the addresses by listener name, in upper case."""
        urls = self._properties.get_list(name)
        try:
            return dict(map(_parse_listener, urls))
        except ValueError:
            raise self._properties.explain_invalid(name, "a list of NAME://HOST:PORT") from None

    def _read_kafka_2_listener(self, prefix: str) -> dict[str, HostPort]:
        """Return the default listener, whose host and port could be set before Kafka 3."""
        host = self._get_kafka_2_value(f"{prefix}host.name") or self._get_kafka_2_value("host.name")
        port = self._get_kafka_2_value(f"{prefix}port") or self._get_kafka_2_value("port") or _DEFAULT_PORT
        try:
            return {_PLAINTEXT: _parse_address(f"{host}:{port}")}
        except ValueError as error:
            raise ValueError(f"{prefix}host.name or {prefix}port: {error}") from None

    def _get_kafka_2_value(self, name: str) -> str:
        return self._properties.get_string(name) if self._may_be_kafka_2 else ""


def _parse_listener(url: str) -> tuple[str, HostPort]:
    name, slashes, address = url.rpartition("://")
    if not slashes:
        raise ValueError("expected NAME://HOST:PORT")
    return name.upper(), _parse_address(address)


def _parse_address(text: str) -> HostPort:
    """An empty host stands for all interfaces."""
    found = _ADDRESS.fullmatch(text)
    if found is None:
        raise ValueError("expected a host name and a port number")
    return HostPort.parse(f"[{found['host'] or _WILDCARD}]:{found['port']}")


def read_broker_id(log_dirs: Iterable[Path]) -> int | None:
    """Return the id in the first readable `meta.properties`. A generated broker id is stored only there."""
    for log_dir in log_dirs:
        try:
            node_id = ServerProperties(read_properties_text(log_dir / "meta.properties")).read_node_id()
        except OSError, ValueError:
            continue
        if node_id is not None:
            return node_id
    return None
