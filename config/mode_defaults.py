"""What depends on the mode: the defaults of directories and disk thresholds, and the settings that it ignores."""

import os
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from tierd.config.broker_defaults import apply_broker_defaults
from tierd.config.input_files import stat_nearest
from tierd.config.model import ARCHIVE, MIRROR, MODE_NAMES, OWN, WATCH, Settings
from tierd.config.modes import mode_of
from tierd.config.problems import SettingsDraft
from tierd.config.state_files import ARCHIVE_DATA, REGISTRY
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_names import matches_any
from tierd.config.topic_precedence import ADOPTED, MIRROR_FORCED, is_internal
from tierd.config.topic_settings import GIB, MIB
from tierd.config.units import parse_choice


# --- Derives the settings whose defaults depend on the mode: directories and, in watch mode, the Kafka broker's values.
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


# --- Derives the free space thresholds of own and mirror mode that the user has not set.
_MAX_MARGIN_BYTES = 2 * GIB
_MARGIN_DIVISOR = 4


def apply_disk_defaults(settings: Settings, given: Container[str]) -> Settings:
    """Return *settings* with the default thresholds. *given* has the paths of the explicit settings."""
    mode = mode_of(settings)
    if not mode.owns_logs or settings.remote.url is None:
        return settings
    margin_bytes = _choose_margin_bytes(settings.data_dirs)
    if "tierd.disk.evict.bytes" not in given:
        lower_bytes = max(settings.disk_reserve_bytes, settings.disk_slow_bytes or 0, settings.disk_drop_bytes or 0)
        settings = settings.model_copy(update={"disk_evict_bytes": lower_bytes + margin_bytes})
    margin_bytes = min(margin_bytes, (settings.disk_evict_bytes or 0) - settings.disk_reserve_bytes)
    writes_can_wait = mode.mirrors_cluster or settings.disk_drop_bytes is None
    if "tierd.disk.slow.bytes" not in given and margin_bytes > 0 and writes_can_wait:
        slow_bytes = settings.disk_reserve_bytes + margin_bytes // 2
        settings = settings.model_copy(update={"disk_slow_bytes": slow_bytes, "is_disk_slow_default": True})
    return settings


def _choose_margin_bytes(data_dirs: Iterable[Path]) -> int:
    """Return the space for the writes that arrive while segments are rolled, uploaded and evicted."""
    margin_bytes = _MAX_MARGIN_BYTES
    for path in data_dirs:
        with suppress(OSError):  # The startup reports a broken directory.
            stat = os.statvfs(stat_nearest(path)[0])
            share_mib = stat.f_blocks * stat.f_frsize // _MARGIN_DIVISOR // MIB
            if share_mib:
                margin_bytes = min(margin_bytes, share_mib * MIB)
    return margin_bytes


# --- The settings that a mode accepts but ignores, and the warnings about them. No other module lists them.
_DAEMON_SETTINGS: Final = (
    # The modes that ignore the settings, the reason, and patterns of their paths.
    (
        (OWN, ARCHIVE, MIRROR),
        "only watch mode reads a Kafka broker's logs",
        # `serving` refuses watch.bootstrap and watch.kafka.config.
        (
            "watch.client*",
            "watch.deleted.*",
            "watch.log.*",
            "watch.pin*",
            "watch.rescan.*",
            "watch.topics.*",
        ),
    ),
    ((OWN, ARCHIVE, WATCH), "only mirror mode fetches from a Kafka cluster", ("mirror.*",)),
    ((MIRROR,), "a full disk stops fetching, and no record is dropped", ("tierd.disk.drop.bytes",)),
    ((OWN, MIRROR), "the owner of a bucket does not poll it", ("remote.refresh.interval.ms",)),
    (
        (WATCH, ARCHIVE, MIRROR),
        "clients cannot create topics or produce",
        (
            "auto.create.topics.enable",
            "num.partitions",
            "remote.wal.acks.interval.ms",
            "tierd.accept.any.replication.factor",
            "transaction.*",
            "transactional.id.expiration.ms",
            "tierd.transactions.memory.bytes",
        ),
    ),
    ((WATCH, ARCHIVE), "clients cannot create topics or produce", ("tierd.disk.slow.bytes",)),
    ((WATCH,), "Kafka deletes its own segments; watch.pin.max.bytes limits the pins", ("tierd.disk.evict.bytes",)),
    ((ARCHIVE,), "there are no local segments", ("tierd.disk.evict.bytes", "tierd.disk.drop.bytes")),
    (
        (ARCHIVE,),
        "the bucket is only read",
        (
            "remote.chunk.bytes",
            "remote.compression",
            "remote.copy.threads",
            "remote.encryption.key.active",
            "remote.groups.interval.ms",
            "remote.head.interval.ms",
            "remote.index.*",
            "remote.part.bytes",
            "remote.retry.max.ms",
            "remote.s3.allow.unconditional.writes",
            "remote.s3.sse.kms.*",
            "remote.s3.storage.class.*",
            "remote.segment.tag.enable",
            "remote.sweep.*",
            "remote.timestamp.scan.enable",
            "remote.upload.bytes.per.second",
            "remote.wal.*",
        ),
    ),
    ((ARCHIVE,), "nothing is verified on a schedule; run `tierd verify`", ("remote.verify.*",)),
)

WATCH_TOPIC_SETTINGS: Final = frozenset(
    {"cleanup.policy", "remote.log.copy.disable", "remote.storage.enable", "retention.bytes", "retention.ms"}
    | {"tierd.archive.max.age.ms", "tierd.copy.lag.ms", "tierd.delete.delay.ms"}
    | {"tierd.archive.compact", "tierd.merge.enable"}
)
"""The settings that apply to the archive in watch mode. Kafka's own settings govern the local log."""
_READ_BY_UPLOADS: Final = frozenset({"index.interval.bytes"})
_READ_BY_COMPACTION: Final = frozenset(
    {"delete.retention.ms", "max.compaction.lag.ms", "min.cleanable.dirty.ratio", "min.compaction.lag.ms"}
)
_CHECKED_ON_PRODUCE: Final = ("max.message.bytes", "message.timestamp.*")
_NEVER_READ: Final = frozenset(
    {"compression.type", "min.insync.replicas", "remote.log.delete.on.disable"}
    | {name for name, rule in BY_NAME.items() if rule.field is None}
)


def find_ignored_settings(settings: Settings, given: Iterable[str]) -> Iterator[str]:
    """Yield one warning for each reason to ignore settings. *given* has the paths of the explicit daemon settings."""
    by_reason: dict[str, list[str]] = defaultdict(list)
    for path in given:
        for modes, why, patterns in _DAEMON_SETTINGS:
            if settings.mode in modes and matches_any(path, patterns):
                by_reason[why].append(path)
    defaults = {**settings.environment_defaults, **settings.defaults, **settings.set_overrides}
    for table, names in ((None, defaults), *settings.topics.items()):
        for name in names:
            if (reason := _explain_topic_setting(settings, table, name)) is not None:
                by_reason[reason].append(f"defaults.{name}" if table is None else f'topics."{table}".{name}')
    for reason, paths in by_reason.items():
        yield f"{_name_settings(paths)} ignored in {settings.mode} mode: {reason}"


def _explain_topic_setting(settings: Settings, table: str | None, name: str) -> str | None:
    """Return why the mode ignores the setting *name* in `[topics]`, or as a default if *table* is None."""
    if name in _NEVER_READ:
        return "tierd only reports the value to clients"
    if name == "tierd.archive.compact" and settings.mode == OWN:
        return "cleanup.policy=compact covers both tiers"
    if name == "tierd.merge.enable" and settings.remote.url is None:
        return "there is no bucket"
    if settings.mode == OWN or (table is not None and is_internal(table)):  # every mode has its own internal topics
        return None
    if settings.is_archive:
        return "the bucket is only read; configure topics where they are written"
    if settings.mode == MIRROR:
        is_ignored = name in MIRROR_FORCED or matches_any(name, _CHECKED_ON_PRODUCE)
        return "every fetched batch is archived unchanged" if is_ignored else None
    return _explain_watched_setting(settings, table, name)


def _explain_watched_setting(settings: Settings, table: str | None, name: str) -> str | None:
    if name in _READ_BY_COMPACTION and _compacts_archive(settings):
        return None
    if name not in WATCH_TOPIC_SETTINGS | _READ_BY_UPLOADS:
        return "Kafka's own topic settings govern its logs"
    if table is None and name in ADOPTED and name != "tierd.archive.max.age.ms":
        return 'a default never deletes archived records; to cover all topics, use [topics."*"] instead'
    if name == "tierd.delete.delay.ms":
        return "expired objects stay for 1d, except those of topics that Kafka has deleted; replaced ones at least 1d"
    return None


def _compacts_archive(settings: Settings) -> bool:
    layers = settings.topic_defaults
    return any(layers.resolve(table).tierd_archive_compact for table in ("", *settings.topics))


def _name_settings(paths: list[str], limit: int = 8) -> str:
    more = f" and {len(paths) - limit} more" if len(paths) > limit else ""
    return f"{', '.join(paths[:limit])}{more} {'is' if len(paths) == 1 else 'are'}"
