"""Derives the settings of watch mode that were not given from the Kafka broker's files.

A property that tierd cannot read is a problem only if a setting depends on it, so giving that setting is a remedy.
"""

from pathlib import Path
from typing import Final

from tierd.config.broker_ports import avoid_broker_addresses
from tierd.config.input_files import read_properties_text
from tierd.config.problems import SettingsDraft
from tierd.config.server_properties import ServerProperties, read_broker_id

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
