"""Derives the settings whose defaults depend on the mode: directories and, in watch mode, the Kafka broker's values."""

import os
from contextlib import suppress
from pathlib import Path

from tierd.config.broker_defaults import apply_broker_defaults
from tierd.config.model import ARCHIVE, MIRROR, MODE_NAMES, OWN, WATCH
from tierd.config.problems import SettingsDraft
from tierd.config.spelling import parse_choice
from tierd.config.state_files import ARCHIVE_DATA, REGISTRY


def _read_mode(draft: SettingsDraft) -> str:
    with suppress(ValueError):  # reported when `mode` is validated
        return parse_choice(str(draft.daemon.get("mode")), MODE_NAMES)
    return OWN


def find_source_table(draft: SettingsDraft) -> str:
    """Return the table of settings that --bootstrap and --client-config belong to."""
    return MIRROR if _read_mode(draft) == MIRROR else WATCH


def apply_mode_defaults(draft: SettingsDraft, *, need_data: bool) -> None:
    mode = _read_mode(draft)
    if mode == ARCHIVE:
        _apply_archive_defaults(draft)
    elif mode == WATCH:
        _apply_watch_defaults(draft)
    else:
        _apply_own_defaults(draft, need_data=need_data)
    if mode == MIRROR:
        _apply_mirror_defaults(draft)


def _apply_mirror_defaults(draft: SettingsDraft) -> None:
    """A mirror creates no topic for a client, and never drops a record."""
    draft.daemon["auto.create.topics.enable"] = False
    draft.daemon.pop("tierd.disk.drop.bytes", None)
    for path in ("auto.create.topics.enable", "tierd.disk.drop.bytes"):
        draft.sources.pop(path, None)


def _apply_own_defaults(draft: SettingsDraft, *, need_data: bool) -> None:
    data = draft.daemon.get("data")
    if data is None:
        if need_data or "state" not in draft.daemon:
            remedy = "pass --data DIR, or set data in a configuration file and select it with -c FILE or TIERD_CONFIG"
            draft.wrong("data", None, f"no data directory given: {remedy}")
            draft.daemon.setdefault("state", Path("/"))
        draft.daemon["data"] = []
        return
    if isinstance(data, list) and all(isinstance(path, Path) for path in data):
        data = draft.daemon["data"] = _drop_repeated_directories(draft, data)
    _keep_existing_state_dir(draft, data)
    if "state" not in draft.daemon:
        _derive_state_dir(draft, data)


def _drop_repeated_directories(draft: SettingsDraft, paths: list[Path]) -> list[Path]:
    """The directory lock does not exclude the process that holds it, so a directory could be opened twice."""
    unique: dict[str, Path] = {}
    for path in paths:
        if (real := os.path.realpath(path)) in unique:
            draft.warnings.append(f"data: {unique[real]} and {path} are the same directory, which is used once")
        unique.setdefault(real, path)
    return list(unique.values())


def _keep_existing_state_dir(draft: SettingsDraft, data: object) -> None:
    """Ignore a TIERD_STATE that has no registry if the default state directory has one.

    Earlier releases did not read the variable. A new state directory would lack the users and the topic settings.
    """
    given = draft.daemon.get("state")
    if not (draft.is_from_environment("state") and isinstance(given, Path) and isinstance(data, list)):
        return
    if len(data) != 1 or not isinstance(data[0], Path):
        return
    default = _default_state_dir(data[0])
    if os.path.exists(default / REGISTRY) and not os.path.exists(given / REGISTRY):
        why = f"the state directory of {data[0]} is {default}; to use {given}, move it there"
        draft.warnings.append(f"the environment variable TIERD_STATE is ignored: {why}")
        del draft.daemon["state"], draft.sources["state"]


def _default_state_dir(data: Path) -> Path:
    return Path(f"{os.path.realpath(data)}.tierd")


def _derive_state_dir(draft: SettingsDraft, data: object) -> None:
    """Default the state directory to `<realpath of data>.tierd`, or report that it must be given."""
    draft.daemon["state"] = Path("/nowhere/state")
    if not isinstance(data, list) or len(data) != 1:
        draft.wrong("state", None, "required with several data directories: pass --state DIR")
    elif not isinstance(data[0], Path):
        return  # reported when `data` is validated
    elif os.path.ismount(data[0]):
        draft.wrong("state", None, f"required because {data[0]} is a mount point: pass --state DIR")
    else:
        draft.daemon["state"] = _default_state_dir(data[0])


def _apply_archive_defaults(draft: SettingsDraft) -> None:
    if draft.daemon.get("data") and not draft.is_from_environment("data"):
        draft.wrong("data", draft.daemon["data"], "archive mode has no data directory: pass --state DIR instead")
    if "state" not in draft.daemon:
        why = "archive mode needs a directory for consumer offsets and the read cache: pass --state DIR"
        draft.wrong("state", None, why)
    draft.daemon.setdefault("state", Path("/nowhere/state"))  # a placeholder that causes no further errors
    _apply_read_only_defaults(draft)


def _apply_read_only_defaults(draft: SettingsDraft) -> None:
    """Apply the defaults of archive and watch mode: a bucket is required, topics are not auto-created, there is no
    write-ahead log, and all local data is in the state directory, including the internal topics."""
    if "remote.url" not in draft.daemon:
        draft.wrong("remote.url", None, "no bucket given: pass --remote URL")
    state = draft.daemon["state"]
    for path in ("data", "auto.create.topics.enable"):
        draft.sources.pop(path, None)
    draft.daemon["data"] = [state / ARCHIVE_DATA] if isinstance(state, Path) else []
    draft.daemon["auto.create.topics.enable"] = False
    draft.daemon.setdefault("remote.wal.interval.ms", 0)


def _apply_watch_defaults(draft: SettingsDraft) -> None:
    values = draft.daemon
    has_given_file = values.get("watch.kafka.config") and not draft.is_from_environment("watch.kafka.config")
    is_overridden = draft.is_from_environment("data") and (values.get("watch.log.dirs") or has_given_file)
    if values.get("data") and not is_overridden:
        values["watch.log.dirs"] = values["data"]
        draft.sources["watch.log.dirs"] = draft.sources.get("data", "--data")
    apply_broker_defaults(draft)
    log_dirs = values.get("watch.log.dirs") or []
    if not values.get("watch.pin.dir") and isinstance(log_dirs, list):
        values["watch.pin.dir"] = [Path(f"{os.path.realpath(log_dir)}.tierd-pins") for log_dir in log_dirs if log_dir]
    first = log_dirs[:1] if isinstance(log_dirs, list) else log_dirs
    _keep_existing_state_dir(draft, first)
    if "state" not in values and log_dirs:
        _derive_state_dir(draft, first)
    values.setdefault("state", Path("/nowhere/state"))
    _apply_read_only_defaults(draft)
