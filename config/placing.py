"""Where a daemon keeps what it has, as far as nobody says it; each mode has a way of its own."""

import os
from pathlib import Path

from tierd.config.broker_ports import avoid_broker_addresses
from tierd.config.draft import Draft
from tierd.config.kafka_config import KafkaConfig, parse_kafka_config, read_broker_id
from tierd.config.model import ARCHIVE, WATCH
from tierd.config.state_files import ARCHIVE_DATA


def place(draft: Draft, *, need_data: bool) -> None:
    mode = draft.daemon.get("mode")
    if mode == ARCHIVE:
        _place_archive(draft)
    elif mode == WATCH:
        _place_watch(draft)
    else:
        _place_own(draft, need_data=need_data)


def _place_own(draft: Draft, *, need_data: bool) -> None:
    data = draft.daemon.get("data")
    if data is None:
        if need_data or "state" not in draft.daemon:
            draft.wrong("data", None, 'say where the logs lie: --data DIR, or data = "DIR" in tierd.toml')
            draft.daemon.setdefault("state", Path("/"))
        draft.daemon["data"] = []
    elif "state" not in draft.daemon:
        _place_beside(draft, data)


def _place_beside(draft: Draft, data: object) -> None:
    """The state: `<realpath of data>.tierd` where that is one place beside the data; else it must be said."""
    draft.daemon["state"] = Path("/nowhere/state")
    if not isinstance(data, list) or len(data) != 1:
        draft.wrong("state", None, "several data directories: say --state DIR")
    elif not isinstance(data[0], Path):
        return  # the check of `data` says so
    elif os.path.ismount(data[0]):
        draft.wrong("state", None, f"{data[0]} is a mount point, so nothing can lie beside it: say --state DIR")
    else:
        draft.daemon["state"] = Path(f"{os.path.realpath(data[0])}.tierd")


def _place_archive(draft: Draft) -> None:
    if draft.daemon.get("data"):
        draft.wrong("data", draft.daemon["data"], "an archive has no data directory: say --state DIR")
    if "state" not in draft.daemon:
        why = "an archive keeps the offsets of groups, and what it has read, in a directory: say --state DIR"
        draft.wrong("state", None, why)
    draft.daemon.setdefault("state", Path("/nowhere/state"))  # apart from all that is right so far
    _only_read(draft)


def _only_read(draft: Draft) -> None:
    """The state directory holds all that is kept, the logs of its own topics included."""
    if "remote.url" not in draft.daemon:
        draft.wrong("remote.url", None, "say which bucket: --remote URL")
    state = draft.daemon["state"]
    draft.daemon["data"] = [state / ARCHIVE_DATA] if isinstance(state, Path) else []
    draft.daemon["auto.create.topics.enable"] = False


def _place_watch(draft: Draft) -> None:
    said = draft.daemon
    if said.get("data"):
        said["watch.log.dirs"] = said["data"]
    path = said.get("watch.kafka.config")
    found = _read_kafka_config(draft, path) if isinstance(path, Path) else None
    if isinstance(path, Path) and found is not None:
        _take_kafka_config(draft, path, found)
    log_dirs = said.get("watch.log.dirs") or []
    _take_broker_id(draft, log_dirs)
    if found is not None or not path:  # otherwise the unreadable file is the only problem to report
        _ask_for_the_rest(draft)
    avoid_broker_addresses(draft, () if found is None else found.listeners)
    if not said.get("watch.pin.dir") and isinstance(log_dirs, list):
        said["watch.pin.dir"] = [Path(f"{os.path.realpath(one)}.tierd-pins") for one in log_dirs if one]
    if "state" not in said and log_dirs:
        _place_beside(draft, log_dirs[:1] if isinstance(log_dirs, list) else log_dirs)
    said.setdefault("state", Path("/nowhere/state"))
    _only_read(draft)


def _take_broker_id(draft: Draft, log_dirs: object) -> None:
    if "node.id" not in draft.daemon and isinstance(log_dirs, list):
        node_id = read_broker_id(path for path in log_dirs if isinstance(path, Path))
        if node_id is not None:
            draft.daemon["node.id"] = node_id


def _ask_for_the_rest(draft: Draft) -> None:
    options = {"watch.log.dirs": "--data DIR", "node.id": "--node-id N", "watch.bootstrap": "--bootstrap HOST:PORT"}
    for path, option in options.items():
        if draft.daemon.get(path) not in (None, "", []):
            continue
        if path == "node.id" and draft.daemon.get("watch.kafka.config"):
            why = "neither server.properties nor a readable meta.properties has the broker id"
            draft.wrong(path, None, f"{why}: start Kafka first, or pass {option}")
        else:
            draft.wrong(path, None, f"say {option}, or --kafka-config FILE with Kafka's server.properties")


def _read_kafka_config(draft: Draft, path: Path) -> KafkaConfig | None:
    try:
        return parse_kafka_config(path.read_text("latin-1"))  # as Java reads it
    except OSError as error:
        draft.wrong("watch.kafka.config", path, f"cannot be read: {error.strerror}")
    except ValueError as error:
        draft.wrong("watch.kafka.config", path, str(error))
    return None


def _take_kafka_config(draft: Draft, path: Path, found: KafkaConfig) -> None:
    """What the broker's own settings say, where nobody says otherwise."""
    said = draft.daemon
    if not said.get("watch.log.dirs"):
        _take_log_dirs(draft, path, found)
    if found.node_id is not None and str(said.setdefault("node.id", found.node_id)) != str(found.node_id):
        draft.wrong("node.id", said["node.id"], f"the broker of {path} is node {found.node_id}")
    if "watch.bootstrap" not in said and found.bootstrap is not None:
        said["watch.bootstrap"] = [found.bootstrap]
        client = said.setdefault("watch.client", {})
        if isinstance(client, dict) and found.security_protocol != "PLAINTEXT":
            client.setdefault("security.protocol", found.security_protocol.lower())


def _take_log_dirs(draft: Draft, path: Path, found: KafkaConfig) -> None:
    draft.daemon["watch.log.dirs"] = list(found.log_dirs)
    for one in found.log_dirs:
        if not one.is_absolute():
            why = f"{path} has it relative to where Kafka was started: say --data DIR for each"
            draft.wrong("watch.log.dirs", one, why)
