"""Derives the settings of watch mode that were not given from the Kafka broker's files.

A property that tierd cannot read is a problem only if a setting depends on it, so giving that setting is a remedy.
"""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tierd.base.java_properties import parse_properties
from tierd.config.input_files import read_properties_text
from tierd.config.kafka_properties import KafkaProperties
from tierd.config.listeners import Endpoint
from tierd.config.location_types import LOOPBACK, Address, Addresses, HostPort
from tierd.config.problems import SettingsDraft

_OPTIONS: Final = {
    "watch.log.dirs": "--data DIR",
    "node.id": "--node-id N",
    "watch.bootstrap": "--bootstrap HOST:PORT",
}


def apply_broker_defaults(draft: SettingsDraft) -> None:
    path = draft.daemon.get("watch.kafka.config")
    if isinstance(path, Path) and (broker := _load_server_properties(draft, path)) is not None:
        _BrokerDefaults(draft, path, broker).apply()
        return
    _apply_stored_node_id(draft)
    if not path:  # otherwise the unreadable file is the only problem to report
        _report_missing_settings(draft)
    avoid_broker_addresses(draft, ())


def _load_server_properties(draft: SettingsDraft, path: Path) -> ServerProperties | None:
    try:
        return ServerProperties(read_properties_text(path))
    except OSError as error:
        draft.wrong("watch.kafka.config", path, f"cannot read the file: {error.strerror}")
    except ValueError as error:
        draft.wrong("watch.kafka.config", path, str(error))
    return None


def _is_missing(draft: SettingsDraft, setting: str) -> bool:
    return draft.daemon.get(setting) in (None, "", [])


def _report_missing_settings(draft: SettingsDraft) -> None:
    for setting in ("watch.log.dirs", "node.id", "watch.bootstrap"):
        if _is_missing(draft, setting):
            remedy = f"pass {_OPTIONS[setting]}, or --kafka-config FILE with the broker's server.properties"
            draft.wrong(setting, None, f"required in watch mode: {remedy}")


def _apply_stored_node_id(draft: SettingsDraft) -> None:
    log_dirs = draft.daemon.get("watch.log.dirs")
    if "node.id" not in draft.daemon and isinstance(log_dirs, list):
        node_id = read_broker_id(path for path in log_dirs if isinstance(path, Path))
        if node_id is not None:
            draft.daemon["node.id"] = node_id


class _BrokerDefaults:
    """Applies the server.properties at *path*."""

    def __init__(self, draft: SettingsDraft, path: Path, broker: ServerProperties) -> None:
        self._draft = draft
        self._path = path
        self._broker = broker

    def apply(self) -> None:
        if _is_missing(self._draft, "watch.log.dirs"):
            self._apply_log_dirs()
        self._apply_node_id()
        if _is_missing(self._draft, "watch.bootstrap"):
            self._apply_bootstrap()
        self._avoid_bound_addresses()

    def _apply_log_dirs(self) -> None:
        try:
            log_dirs = self._broker.read_log_dirs()
        except ValueError as error:
            self._require("watch.log.dirs", str(error))
            return
        self._set_default("watch.log.dirs", list(log_dirs))
        for log_dir in log_dirs:
            if not log_dir.is_absolute():
                why = f"{self._path} has a relative log directory: pass --data DIR for each log directory"
                self._draft.wrong("watch.log.dirs", log_dir, why)

    def _apply_node_id(self) -> None:
        try:
            node_id = self._broker.read_node_id()
        except ValueError as error:
            _apply_stored_node_id(self._draft)
            self._require("node.id", str(error))
            return
        given = self._draft.daemon.get("node.id")
        if node_id is None:
            self._apply_generated_node_id()
        elif given is None:
            self._set_default("node.id", node_id)
        elif str(given) != str(node_id):
            self._draft.wrong("node.id", given, f"differs from node id {node_id} in {self._path}")

    def _apply_generated_node_id(self) -> None:
        _apply_stored_node_id(self._draft)
        if _is_missing(self._draft, "node.id"):
            why = "neither server.properties nor a readable meta.properties has the broker id"
            self._draft.wrong("node.id", None, f"{why}: start Kafka first, or pass {_OPTIONS['node.id']}")

    def _apply_bootstrap(self) -> None:
        try:
            listener = self._broker.choose_client_listener()
        except ValueError as error:
            self._require("watch.bootstrap", str(error))
            return
        if listener is None:
            self._require("watch.bootstrap", "the node has no listener for clients")
            return
        self._set_default("watch.bootstrap", [listener.address])
        client = self._draft.daemon.setdefault("watch.client", {})
        if isinstance(client, dict) and listener.security_protocol != "PLAINTEXT":
            client.setdefault("security.protocol", listener.security_protocol.lower())

    def _avoid_bound_addresses(self) -> None:
        try:
            addresses = self._broker.read_bound_addresses()
        except ValueError:
            addresses = ()
        avoid_broker_addresses(self._draft, addresses)

    def _set_default(self, setting: str, value: object) -> None:
        self._draft.daemon[setting] = value
        self._draft.sources.setdefault(setting, self._path.name)

    def _require(self, setting: str, cause: str) -> None:
        """Report *cause*, why the file provides no default, unless *setting* has a value."""
        if _is_missing(self._draft, setting):
            self._draft.wrong(setting, None, f"{self._path}: {cause}; set {setting}, or pass {_OPTIONS[setting]}")


# --- Keeps tierd's listeners in watch mode off the addresses of the Kafka broker on the same machine.
# Whichever process binds a shared address first keeps the other from starting, and the other may be Kafka.
_HOSTS_FILE = Path("/etc/hosts")


def avoid_broker_addresses(draft: SettingsDraft, broker_listeners: Sequence[HostPort]) -> None:
    """Report the configured addresses that collide with the broker's."""
    try:
        bootstrap = Addresses().read(draft.daemon.get("watch.bootstrap", ()))
    except ValueError:
        bootstrap = ()  # reported when the settings are built

    def find_collision(address: HostPort) -> HostPort | None:
        # A bootstrap address may belong to another machine, in which case a wildcard listener does not collide with it.
        local = (other for other in bootstrap if other.is_loopback or not address.is_wildcard)
        return next((other for other in (*broker_listeners, *local) if _collides(address, other)), None)

    default = Endpoint().address
    named = {f"listeners.{path.split('.')[1]}.address" for path in draft.daemon if path.startswith("listeners.")}
    for path in ("listener.address", *sorted(named), "http.address"):
        try:
            address = Address().read(draft.daemon.get(path, default if path in named else None))
        except ValueError:
            continue  # not set, or reported when the settings are built
        if (other := find_collision(address)) is not None:
            draft.wrong(path, address, f"the Kafka broker listens on {other}; choose another port")


def _collides(own: HostPort, broker: HostPort) -> bool:
    if not own.port or own.port != broker.port:
        return False
    if broker.is_wildcard:  # the JVM binds both IPv4 and IPv6
        return True
    if own.is_wildcard:
        return ":" in own.host or ":" not in broker.host
    return not _resolve_locally(own.host).isdisjoint(_resolve_locally(broker.host))


def _resolve_locally(host: str) -> set[str]:
    """Return *host* and its addresses in the hosts file. DNS is not used, because every command loads the settings."""
    try:
        return {str(ipaddress.ip_address(host))}
    except ValueError:
        name = host.lower()
    try:
        lines = _HOSTS_FILE.read_text("latin-1").lower().splitlines()
    except OSError:
        lines = []
    entries = [line.partition("#")[0].split() for line in lines]
    loopback = [LOOPBACK, "::1"] if name == "localhost" else []
    return {name, *loopback, *(entry[0] for entry in entries if name in entry[1:])}


# --- Reads the log directories, node id and listeners from a Kafka broker's server.properties, for watch mode.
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
