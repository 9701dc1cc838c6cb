"""Derives an installation's files from the options of `tierd init`. It examines the host, but changes nothing."""

import json
import os
import pwd
import re
import site
import stat
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import tierd
from tierd.base.errors import UsageError
from tierd.base.files import is_directory, is_regular_file, path_exists
from tierd.cli.commands.init.unit import (
    HOME_ROOTS,
    PACKAGED_SCRIPT,
    STATE_ROOT,
    TMP_ROOTS,
    Unit,
    hidden_roots,
    is_within,
    render_drop_in,
    render_unit,
    unit_name,
)
from tierd.cli.common.file_ownership import named_files, written_directories
from tierd.cli.common.options import environment_file_of, find_environment_file, read_environment_file
from tierd.config.command_line import DEFAULT_CONFIG, CommandLineOptions, with_environment
from tierd.config.input_files import group_name, user_name
from tierd.config.load import SettingsError, load
from tierd.config.location_types import FilePath, FilePaths
from tierd.config.model import MIRROR, OWN, WATCH, Settings, get_value
from tierd.config.modes import mode_of, source_of
from tierd.config.serving import load_for_serving
from tierd.config.topic_definitions import add_unit
from tierd.config.unknown_names import FILE_TABLES, find_field, find_table

UNIT_DIRECTORY = Path("/etc/systemd/system")
_DROP_IN_NAME = "init.conf"
_HTTP_ADDRESS = "127.0.0.1:9644"
_USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class PlannedFile:
    path: Path
    mode: int
    text: str
    gid: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    settings: Settings
    unit: Unit
    unit_file: PlannedFile
    """The unit, or a drop-in for the package's unit."""
    config_files: tuple[PlannedFile, ...] = ()
    """The configuration and the environment file, unless they exist already."""
    directories: tuple[Path, ...]
    """The directories that must exist and belong to the service user."""
    owner: pwd.struct_passwd | None = None
    """The service user, if `init` itself gives it the new files and directories."""
    warnings: tuple[str, ...]

    @property
    def files(self) -> tuple[PlannedFile, ...]:
        return *self.config_files, self.unit_file

    def list_missing_directories(self) -> list[Path]:
        return [path for path in self.directories if not os.path.lexists(path)]


def make_plan(options: CommandLineOptions, program: Program, directory: Path | None, user: str | None) -> Plan:
    """Plan a new installation, in *directory* or else in /etc. Raise UsageError for invalid options or settings."""
    from tierd.recovery.protection import list_listener_problems

    report = load_for_serving(_with_default_directories(options)).reject_refusals()
    given = _require_supported_mode(report.require_settings())
    if problems := list_listener_problems(given, None):
        raise SettingsError(problems)
    text = render_config(given.mode, _collect_values(options, given), given.topics)
    plan = _plan_unit(_load_text(text), report.warnings, program, directory, user)
    owner = find_user(plan.unit.user) if directory is None and os.geteuid() == 0 else None
    gid = None if owner is None else owner.pw_gid
    config_files = (
        PlannedFile(plan.unit.config, 0o640, text, gid),
        PlannedFile(environment_file_of(plan.unit.config), 0o600 if gid is None else 0o640, ENVIRONMENT_TEXT, gid),
    )
    return replace(plan, config_files=config_files, owner=owner)


def make_unit_plan(program: Program, directory: Path | None, user: str | None) -> Plan:
    """Plan only the unit, for the configuration that exists in *directory* or else in /etc."""
    config = _config_path(directory)
    environment_file = find_environment_file(config)
    variables = {} if environment_file is None else read_environment_file(environment_file)
    report = load_for_serving(with_environment(CommandLineOptions(config=config), variables))
    settings = _require_supported_mode(report.require_settings())
    warnings = [*(refusal.detail for refusal in report.refusals), *report.warnings]
    return _plan_unit(settings, warnings, program, directory, user)


def _require_supported_mode(settings: Settings) -> Settings:
    if not mode_of(settings).writes_bucket:
        raise UsageError(f"init supports own, watch and mirror mode, not {settings.mode} mode")
    return settings


def _config_path(directory: Path | None) -> Path:
    if directory is None:
        return DEFAULT_CONFIG
    if directory in (*HOME_ROOTS, *TMP_ROOTS) or directory.parent == Path("/home"):
        raise UsageError(f"the service would need access to all of {directory}: pass --dir {directory / 'tierd'}")
    return directory / DEFAULT_CONFIG.name


def _plan_unit(
    settings: Settings, warnings: Sequence[str], program: Program, directory: Path | None, user: str | None
) -> Plan:
    config = _config_path(directory)
    user, group = _choose_user(settings, user)
    home = STATE_ROOT / unit_name(is_watch=settings.is_watch)
    audit = [path.parent for path in named_files(settings, is_written=True)]
    directories = [*written_directories(settings), *(path for path in audit if not path_exists(path))]
    unit = Unit(
        is_watch=settings.is_watch,
        command=program.command,
        config=config,
        user=user,
        group=group,
        python_path=program.python_path,
        readable=_with_targets([*program.directories, config.parent, *named_files(settings, is_written=False)]),
        writable=_with_targets([*directories, *audit, *_link_parents(settings)]),
        optional=_with_targets(_optional_directories(settings)),
    )
    if any(is_within(path, [home]) for path in directories):
        directories.append(home)  # otherwise systemd would change the owner of everything in it
    return Plan(
        settings=settings,
        unit=unit,
        unit_file=_plan_unit_file(unit, program, directory),
        directories=tuple(sorted(set(directories))),
        warnings=tuple(dict.fromkeys([*warnings, *_find_warnings(settings, unit, program)])),
    )


def _plan_unit_file(unit: Unit, program: Program, directory: Path | None) -> PlannedFile:
    path = (directory or UNIT_DIRECTORY) / unit.file_name
    if directory is not None or not program.is_packaged:
        return PlannedFile(path, 0o644, render_unit(unit))
    if os.path.lexists(path):
        raise UsageError(
            f"nothing was written, because {path} would hide the package's unit: remove it first; "
            "to keep an existing configuration, see docs/start/install.md"
        )
    return PlannedFile(Path(f"{path}.d", _DROP_IN_NAME), 0o644, render_drop_in(unit))


def _with_default_directories(options: CommandLineOptions) -> CommandLineOptions:
    """Add the data and state directories. An existing `<data>.tierd` is kept, so that a daemon finds its registry."""
    names = {text.partition("=")[0].strip() for text in options.sets}
    placeholder = Path("/nonexistent")
    probe = load(replace(options, state=options.state or placeholder))
    home = STATE_ROOT / unit_name(is_watch=probe.is_watch)
    if not probe.data_dirs:
        options = replace(options, data=(home / "data",))
    if options.state or "state" in names:
        return options
    data = probe.watch.log_dirs[:1] if probe.is_watch else probe.data_dirs or options.data
    sibling = Path(f"{os.path.realpath(data[0])}.tierd")
    if os.path.isdir(sibling) or not (probe.is_watch or len(data) > 1 or os.path.ismount(data[0])):
        return replace(options, state=sibling)
    return replace(options, state=home if probe.is_watch else home / "state")


def _collect_values(options: CommandLineOptions, settings: Settings) -> dict[str, Value]:
    """Return what the file must set: the values as they were typed, except that paths are absolute."""
    values: dict[str, Value | None] = {"http.address": _HTTP_ADDRESS}
    for text in options.sets:
        path, _, value = text.partition("=")
        if (field := find_field(path := path.strip())) is not None:
            is_path = isinstance(field.setting.kind, FilePath | FilePaths)
            section = settings.listeners[path.split(".")[1]] if path.startswith("listeners.") else None
            field = field if section is None else replace(field, attributes=field.attributes[1:])
            values[path] = _format_paths(get_value(field, section or settings)) if is_path else value
    values |= {f"defaults.{name}": value for name, value in _typed_defaults(options, settings).items()}
    has_data = bool(options.data) or values.pop("data", None) is not None
    has_source = mode_of(settings).has_source
    implicit_address = str(settings.listener.address) if settings.has_default_listener else None
    dedicated: dict[str, Value | None] = {
        "mode": None if settings.mode == OWN else settings.mode,
        "data": None if settings.is_watch else _format_paths(settings.data_dirs),
        "state": str(settings.state_dir),
        "listener.address": options.listen or values.get("listener.address") or implicit_address,
        "listener.advertised": options.advertise,
        "remote.url": settings.remote.url,
        "node.id": options.node_id,
        "watch.kafka.config": _format_paths(settings.watch.kafka_config),
        "watch.log.dirs": _format_paths(settings.watch.log_dirs) if settings.is_watch and has_data else None,
        f"{settings.mode}.bootstrap": options.bootstrap if has_source else None,
        f"{settings.mode}.client.config": _format_paths(source_of(settings).client_config) if has_source else None,
    }
    values |= {path: value for path, value in dedicated.items() if value is not None}
    return {path: value for path, value in values.items() if value is not None}


def _typed_defaults(options: CommandLineOptions, settings: Settings) -> dict[str, str]:
    typed = {
        name.strip().removeprefix("defaults."): value for name, _, value in (s.partition("=") for s in options.sets)
    }
    return {name: typed.get(name, value) for name, value in settings.set_overrides.items()}


def _format_paths(value: object) -> Value | None:
    if isinstance(value, tuple):
        return str(value[0]) if len(value) == 1 else [str(path) for path in value]
    return None if value is None else str(value)


def _load_text(text: str) -> Settings:
    """Load the new file, so that the unit describes what the service will really use."""
    with TemporaryDirectory(prefix="tierd-") as directory:
        path = Path(directory) / DEFAULT_CONFIG.name
        path.write_text(text, "utf-8", "backslashreplace")
        return load(CommandLineOptions(config=path), need_data=True)


def _choose_user(settings: Settings, given: str | None) -> tuple[str, str]:
    """Return the user and group. The default is the owner of Kafka's logs, or of tierd's own if they exist."""
    if given is not None and not _USER_NAME.fullmatch(given):
        raise UsageError(f"--user {given!r} is not a user name")
    paths = settings.watch.log_dirs if settings.is_watch else (settings.state_dir, *settings.data_dirs)
    owners = [path.stat().st_uid for path in paths if os.path.isdir(path)]
    owners = [uid for uid in owners if uid != 0 or settings.is_watch]
    user = given or (user_name(owners[0]) if owners else "kafka" if settings.is_watch else "tierd")
    entry = find_user(user)
    return user, user if entry is None else group_name(entry.pw_gid)


def find_user(user: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(user)) if user.isdigit() else pwd.getpwnam(user)
    except KeyError:
        return None


def _optional_directories(settings: Settings) -> list[Path]:
    """Return the directories whose disk may be missing at startup, because there are several."""
    if settings.is_watch:
        return [*settings.watch.pin_dirs, *_link_parents(settings)] if len(settings.watch.log_dirs) > 1 else []
    return list(settings.data_dirs) if len(settings.data_dirs) > 1 else []


def _link_parents(settings: Settings) -> Iterator[Path]:
    """Yield the common parent of each log directory and its pins. Hard links cannot cross mounts."""
    for log_dir, pin_dir in zip(settings.watch.log_dirs, settings.watch.pin_dirs, strict=False):
        yield log_dir
        yield Path(os.path.commonpath([os.path.realpath(log_dir), os.path.realpath(pin_dir)]))


def _with_targets(paths: list[Path]) -> list[Path]:
    """Add the paths that symbolic links lead to."""
    return [*paths, *(Path(os.path.realpath(path)) for path in paths)]


def _find_warnings(settings: Settings, unit: Unit, program: Program) -> Iterator[str]:
    if settings.remote.url is None:
        yield "no bucket given, so records stay on the local disk; set remote.url to upload them"
    entry = find_user(unit.user)
    uid, gid = (None, None) if entry is None else (entry.pw_uid, entry.pw_gid)
    hidden = hidden_roots(unit)
    for path in (*program.directories, unit.config.parent.parent, *(path.parent for path in unit.writable)):
        # The parents of a bound path are new directories that everyone may enter.
        checked = [path] * (path in program.directories) if is_within(path, hidden) else [*path.parents, path]
        for directory in filter(os.path.isdir, checked):
            status = directory.stat()
            allowed = stat.S_IXOTH | (stat.S_IXGRP if status.st_gid == gid else 0)
            if uid not in (0, status.st_uid) and not status.st_mode & allowed:
                yield f"user {unit.user} cannot enter {directory}, which the service needs; allow that with chmod o+x"


# --- The text of a commented configuration file and of its environment file. No I/O.
Value = str | int | list[str]


class _Entry(NamedTuple):
    """A setting of the template. Without a value, it is shown as a comment with *example*."""

    key: str
    example: Value
    comment: str = ""
    modes: tuple[str, ...] = (OWN, WATCH, MIRROR)
    is_quoted: bool = False
    """Needed if the name of another setting is a prefix of *key*."""


_PIN_LIMIT = """\
Choose what an outage of the bucket may cost. tierd pins Kafka's segments until they are uploaded.
Without a limit (the default, or 0), no record is lost, but pins can FILL KAFKA'S DISK.
Above a limit, the oldest pins of segments that Kafka has deleted are dropped, which can LOSE RECORDS."""
_RETENTION = "DELETES older records of all topics. By default, the bucket keeps everything."

_TABLES: Mapping[str, tuple[_Entry, ...]] = {
    "": (
        _Entry("mode", WATCH, "Upload the partitions that the local Kafka broker leads.", (WATCH,)),
        _Entry("mode", MIRROR, "Fetch the topics of a Kafka cluster and upload them.", (MIRROR,)),
        _Entry("data", "/var/lib/tierd/data", "The logs. Use a list for several disks.", (OWN, MIRROR)),
        _Entry("state", "/var/lib/tierd/data.tierd", "Databases and the read cache. Back up its registry.sqlite."),
        _Entry("node.id", 1, "The broker's id, if server.properties does not have it.", (WATCH,)),
        _Entry("num.partitions", 3, "The default partition count of new topics.", (OWN,)),
        _Entry("log.level", "info", "debug, info, warning or error."),
    ),
    "watch": (
        _Entry(
            "kafka.config", "/etc/kafka/server.properties", "Provides the log directories, id and address.", (WATCH,)
        ),
        _Entry("log.dirs", ["/var/lib/kafka/data"], modes=(WATCH,)),
        _Entry("bootstrap", "127.0.0.1:9092", modes=(WATCH,)),
        _Entry("topics.exclude", ["tmp-*"], "Topics that are not archived.", (WATCH,)),
        _Entry("pin.max.bytes", "100GiB", _PIN_LIMIT, (WATCH,), is_quoted=True),
    ),
    "watch.client": (
        _Entry("security.protocol", "sasl_ssl", "librdkafka properties for the connection to Kafka.", (WATCH,)),
        _Entry("sasl.mechanism", "SCRAM-SHA-512", modes=(WATCH,)),
        _Entry("sasl.username", "tierd", modes=(WATCH,)),
    ),
    "mirror": (
        _Entry("bootstrap", "kafka:9092", modes=(MIRROR,)),
        _Entry("client.config", "/etc/tierd/client.properties", "Client properties for TLS and SASL.", (MIRROR,)),
        _Entry("topics.include", ["*"], "Topics that are archived.", (MIRROR,)),
        _Entry("topics.exclude", ["tmp-*"], "Topics that are not archived.", (MIRROR,)),
        _Entry("fetch.bytes.per.second", "50MiB", "Limit the traffic from the source.", (MIRROR,)),
    ),
    "listener": (
        _Entry(
            "address",
            "127.0.0.1:9092",
            "For Kafka clients. Before you open it to a network, see docs/setup/security.md.",
            (OWN,),
        ),
        _Entry(
            "address",
            "127.0.0.1:19092",
            "Serve the archive to Kafka clients. See docs/setup/security.md.",
            (WATCH, MIRROR),
        ),
    ),
    "http": (_Entry("address", "127.0.0.1:9644", "The status page, /health and /metrics, without authentication."),),
    "remote": (
        _Entry(
            "url",
            "s3://BUCKET/PREFIX/",
            "The bucket, which must exist, or file:DIR. If unset, nothing is uploaded.",
            (OWN,),
        ),
        _Entry("url", "s3://BUCKET/PREFIX/", "The bucket, which must exist, or file:DIR.", (WATCH, MIRROR)),
        _Entry("cache.bytes", "20GiB", "Disk space for data that is read from the bucket."),
    ),
    "remote.s3": (
        _Entry("endpoint", "https://s3.example.org", "For servers other than AWS. Credentials: see the .env file."),
        _Entry("region", "eu-west-1"),
    ),
    "remote.azure": (
        _Entry("account.url", "https://ACCOUNT.blob.core.windows.net", "For an az://CONTAINER/PREFIX/ URL."),
    ),
    "defaults": (
        _Entry("local.retention.ms", "3d", "How long uploaded records also stay on the local disk.", (OWN,)),
        _Entry("retention.ms", "365d", _RETENTION, (OWN,)),
        _Entry("local.retention.ms", "1h", "How long uploaded records also stay on the local disk.", (MIRROR,)),
        _Entry("retention.ms", "365d", _RETENTION, (MIRROR,)),
        _Entry("tierd.archive.max.age.ms", "1m", "Upload records of this age from Kafka's active segments.", (WATCH,)),
    ),
}
_HEADER = """\
# tierd's configuration. Commented settings are examples; `tierd config show --effective` lists all values in force.
# After a change, run `tierd config check`, then reload or restart the service.
# If you change a directory, allow the new one in the systemd unit too."""
_WATCH_RETENTION = f"""
# {_RETENTION} Uncomment both lines.
# [topics."*"]
# retention.ms = "365d\""""
_FOOTER = """
# Settings of one topic, or of a pattern such as "logs-*". This does not create a topic.
# [topics."NAME"]
# retention.ms = "90d"
"""

ENVIRONMENT_TEXT = """\
# Credentials for tierd, one NAME=value per line. Restart the service after a change.
# systemd passes them to the service. Commands that use the .toml file of the same name read them too.
# Leave the AWS variables unset on a host with an instance role.
#AWS_ACCESS_KEY_ID=
#AWS_SECRET_ACCESS_KEY=

# For Azure, one of these, or neither with a managed identity:
#AZURE_STORAGE_CONNECTION_STRING=
#AZURE_STORAGE_SAS_TOKEN=

# In watch mode or mirror mode, the password for Kafka:
#TIERD_WATCH_CLIENT_SASL_PASSWORD=
#TIERD_MIRROR_CLIENT_SASL_PASSWORD=
"""


def render_config(mode: str, values: Mapping[str, Value], topics: Mapping[str, Mapping[str, str]]) -> str:
    """Return the file. *values* has the daemon's settings by path, and the topic defaults as `defaults.NAME`."""
    tables: dict[str, dict[str, Value]] = {table: {} for table in _TABLES}
    for path, value in values.items():
        table = find_table(path)
        tables[table][path.removeprefix(f"{table}.")] = value
    lines = [_HEADER]
    for table in ("", *FILE_TABLES):
        body = list(_render_table([entry for entry in _TABLES[table] if mode in entry.modes], tables[table]))
        if body:
            lines += ["", *([f"[{table}]"] if table else []), *body]
    for topic, settings in topics.items():
        written = {name: add_unit(name, text) for name, text in settings.items()}
        lines += ["", f"[topics.{_toml(topic)}]", *_render_table([], written)]
    if mode == WATCH and "*" not in topics:
        lines.append(_WATCH_RETENTION)
    return "\n".join([*lines, _FOOTER])


def render_sample_config() -> str:
    """Return the text of docs/tierd.toml."""
    values = {"data": "/var/lib/tierd/data", "http.address": "127.0.0.1:9644", "remote.url": "s3://archive/kafka/"}
    return render_config(OWN, values, {})


def _render_table(entries: list[_Entry], values: Mapping[str, Value]) -> Iterator[str]:
    for entry in entries:
        yield from (f"# {line}" for line in entry.comment.splitlines())
        name = _toml(entry.key) if entry.is_quoted else entry.key
        yield f"{'' if entry.key in values else '# '}{name} = {_toml(values.get(entry.key, entry.example))}"
    for key, value in values.items():
        if all(key != entry.key for entry in entries):
            yield f"{_toml(key)} = {_toml(value)}"  # quoted, because one setting's name can be a prefix of another's


def _toml(value: Value) -> str:
    return json.dumps(value, ensure_ascii=False)


# --- Finds out how a service can run the tierd that is running now.
_PACKAGED_UNIT = Path("/lib/systemd/system/tierd.service")


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    command: tuple[str, ...]
    python_path: tuple[Path, ...] = ()
    """The directories that this process imports from, but that another user's interpreter would not search."""
    directories: tuple[Path, ...] = ()
    """Where the interpreter, tierd and its dependencies are stored."""
    is_packaged: bool = False
    """Whether a system package has installed tierd together with its units."""


def find_program() -> Program:
    """Return the `tierd` script with its links resolved, as pipx needs, or else this interpreter with `-m tierd`."""
    script, python = Path(os.path.realpath(sys.argv[0])), Path(sys.executable)
    if script == PACKAGED_SCRIPT and path_exists(_PACKAGED_UNIT):
        return Program(command=(str(script),), is_packaged=True)
    is_script = script.name == "tierd" and is_regular_file(script)
    sources = Path(tierd.__file__).parent.parent
    searched = [Path(entry).absolute() for entry in sys.path]
    private = {Path(entry).absolute() for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry}
    private.add(Path(site.getusersitepackages()))
    if not is_script and not sys.flags.safe_path and searched[0] == sources:
        private.add(sources)  # `python -m tierd` in a checkout
    directories = [Path(sys.prefix), Path(sys.base_prefix), sources, *(script.parent,) * is_script]
    if python.is_symlink() and python.readlink().is_absolute():
        directories.append(python.readlink().parent.parent)
    directories += [path for path in searched if path in private or path.name == "site-packages"]
    return Program(
        command=(str(script),) if is_script else (str(python), "-P", "-m", "tierd"),
        python_path=tuple(dict.fromkeys(path for path in searched if path in private)),
        directories=tuple(path for path in directories if is_directory(path)),
    )
