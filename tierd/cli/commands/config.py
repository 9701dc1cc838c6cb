"""`tierd config check|show|reload`: validates, prints and reloads the settings."""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, TierdError, UsageError
from tierd.base.text import printable
from tierd.cli.common.control_client import NotRunning, send_request
from tierd.cli.common.options import (
    daemon_options,
    find_environment_file,
    find_ignored_lines,
    json_option,
    location_options,
)
from tierd.cli.common.output import print_json
from tierd.config.command_line import SET, CommandLineOptions
from tierd.config.listeners import Endpoint
from tierd.config.load import SettingsError, load, load_report
from tierd.config.model import SettingField, Settings, daemon_settings, format_value, get_value
from tierd.config.modes import mode_of
from tierd.config.problems import Section
from tierd.config.serving import UNCHANGED, Change
from tierd.config.topic_definitions import BY_NAME, json_value
from tierd.config.topic_precedence import EffectiveSetting, Source, TopicDefaults
from tierd.config.unknown_names import DATA_DIRS, FIELDS, find_field


@click.group("config", epilog="Example: tierd config check -c tierd.toml")
def config() -> None:
    """Check, show or reload the settings."""


@config.command("check", epilog="Example: tierd config check -c tierd.toml")
@daemon_options
@json_option
def check(options: CommandLineOptions, as_json: bool) -> int:
    """Report every setting that is invalid or unsafe for `tierd serve`, given the same options. Nothing is changed.

    Settings that are valid but probably unintended are reported as cautions and do not affect the exit code. Exits with
    2 if a setting is invalid or unsafe. `tierd doctor` also tests the bucket and write access.

    If a retention limit is lower than in the daemon's last run, a caution says how much it would expire. That
    reads the bucket if the daemon has not loaded the metadata of its older segments yet.
    """
    from tierd.daemon.offline.retention import LimitReport, find_limit_changes
    from tierd.daemon.startup.settings_check import check_settings
    from tierd.status.retention import describe_limit_changes

    report = check_settings(options)
    if (environment_file := find_environment_file(options.config)) is not None:
        report = replace(report, warnings=(*report.warnings, *find_ignored_lines(environment_file)))
    limits = LimitReport() if report.settings is None else find_limit_changes(report.settings, SystemClock())
    report = replace(report, warnings=(*report.warnings, *describe_limit_changes(limits.changes)))
    if as_json:
        rows = [
            {"path": bad.path, "value": bad.given, "reason": bad.reason, "variable": bad.variable}
            for bad in report.problems
        ]
        print_json({"problems": rows, "cautions": list(report.warnings), "retention": asdict(limits)})
        return Exit.USAGE if rows else Exit.DONE
    for line in report.warnings:
        click.echo(f"caution: {line}", err=True)
    report.require_settings()
    if limits.unknown is not None:
        reason = printable(limits.unknown, sys.maxsize)
        click.echo(f"note: cannot determine what the retention limits expire: {reason}", err=True)
    click.echo("the settings are valid")
    return Exit.DONE


@config.command("show", epilog="Example: tierd config show -c tierd.toml --effective")
@daemon_options
@click.option("--effective", is_flag=True, help="Include settings that have their default value.")
@click.option("--topic", metavar="NAME", help="Show the settings of this topic, including its own.")
@click.option("--sources", "with_sources", is_flag=True, help="With --json: print each setting as {value, source}.")
@json_option
def show(options: CommandLineOptions, effective: bool, topic: str | None, with_sources: bool, as_json: bool) -> int:
    """Print the configured settings, or all settings with --effective, and the source of each value.

    Secrets are never printed. Only --topic includes the settings made with `tierd topics` or by Kafka clients.
    """
    report = load_report(options)
    settings, sources = report.require_settings(), report.sources
    for refusal in report.refusals:
        click.echo(f"refused: {refusal.detail}", err=True)
    defaults = settings.topic_defaults if topic else replace(settings.topic_defaults, topics={})
    found, note = resolve_topic(settings, topic) if topic else (defaults.in_force(""), None)
    rows = [*_daemon_rows(settings, sources, effective), *_topic_rows(found, defaults, topic or "", sources, effective)]
    if note is not None:
        click.echo(f"# {note}", err=as_json)
    if not topic:
        rows += [row for name in sorted(settings.topics) for row in _file_rows(settings, name, sources)]
    if as_json:
        for row in [row for row in rows if row.path == "data"]:
            rows.append(replace(row, path=DATA_DIRS, value=list(map(str, settings.data_dirs))))
        print_json(
            {row.path: {"value": row.value, "source": row.source} if with_sources else row.value for row in rows}
        )
        return 0
    width = max((len(row.path) for row in rows), default=0)
    for row in rows:
        click.echo(printable(f"{row.path:{width}} = {row.shown}   # {row.source}", sys.maxsize))
    return 0


@config.command("reload", epilog="Example: tierd config reload -c tierd.toml")
@location_options
@json_option
def reload(options: CommandLineOptions, as_json: bool) -> int:
    """Make the running daemon reload its configuration file, as SIGHUP does, and print what changed.

    It also reads the file of Kafka client properties. Changes that need a restart are listed. Exits with 2 if a file is
    invalid, or if Kafka refuses a test login; no setting is changed in that case. An unsafe or removed setting also
    gives 2, but the other changes are applied.
    """
    try:
        socket = load(options).control_socket
    except SettingsError as error:
        raise UsageError(f"{UNCHANGED}:\n{error}") from error
    reply = send_request(socket, "reload", on_progress=lambda line: click.echo(f"refused: {line['refused']}", err=True))
    if as_json:
        print_json(reply.result)
        return reply.exit
    for row in reply.result:
        change = Change(**row)
        click.echo(f"{'changed' if change.live else 'needs a restart'}: {change}")
    if not reply.result:
        click.echo("no settings changed")
    return reply.exit


@dataclass(frozen=True, slots=True)
class _SettingRow:
    path: str
    shown: str
    """The value as text."""
    value: int | float | bool | str | list[str] | None
    """The value for --json, in bytes or milliseconds. None means not set, or unlimited if Kafka has no -1 for that."""
    source: str


def _daemon_rows(settings: Settings, sources: Mapping[str, str], effective: bool) -> Iterator[_SettingRow]:
    for path, field in FIELDS.items():
        entries = (source for entry, source in sources.items() if entry.startswith(path) and find_field(entry) is field)
        yield from _daemon_row(field, settings, path, sources.get(path) or ", ".join(dict.fromkeys(entries)), effective)
    for name, endpoint in settings.listeners.items():
        for field in daemon_settings(Endpoint):
            path = f"listeners.{name}.{field.setting.path.removeprefix('listener.')}"
            inherited = sources.get(field.setting.path) if len(field.attributes) > 1 else None
            yield from _daemon_row(field, endpoint, path, sources.get(path, inherited), effective)


def _daemon_row(
    field: SettingField, section: Section, path: str, source: str | None, effective: bool
) -> Iterator[_SettingRow]:
    """Yield the row of a daemon setting, if it is to be shown.

    *source* is empty if the setting was not given. Its value is then the default, or derived from other settings.
    """
    value = get_value(field, section)
    is_default = not field.required and value == field.default
    if effective or source or not is_default:
        text = format_value(field, value)
        plain = value if isinstance(value, int | float) else None if value is None else text
        yield _SettingRow(path, text, plain, source or (Source.BUILT_IN.value if is_default else "derived"))


def _topic_rows(
    found: list[EffectiveSetting], defaults: TopicDefaults, topic: str, sources: Mapping[str, str], effective: bool
) -> Iterator[_SettingRow]:
    table = f'topics."{topic}"' if topic else "defaults"
    for setting in found:
        path, source = f"{table}.{setting.name}", setting.source.value
        if setting.source is Source.ENVIRONMENT:
            source = sources.get(f"defaults.{setting.name}", source)
        elif setting.source is Source.FILE_TOPIC:
            origin = next(name for name in defaults.find_tables(topic) if setting.name in defaults.topics[name])
            source = SET if sources.get(f'topics."{origin}".{setting.name}') == SET else source
        if effective or setting.source is not Source.BUILT_IN:
            yield _topic_row(path, setting.name, setting.text, source)


def _file_rows(settings: Settings, topic: str, sources: Mapping[str, str]) -> Iterator[_SettingRow]:
    for name, text in settings.topics[topic].items():
        path = f'topics."{topic}".{name}'
        yield _topic_row(path, name, text, SET if sources.get(path) == SET else Source.FILE_TOPIC.value)


def _topic_row(path: str, name: str, text: str, source: str) -> _SettingRow:
    kind = BY_NAME[name].kind
    value = kind.read_kafka(text)
    plain = -1 if value is None and text == "-1" else value
    return _SettingRow(path, kind.show(value), kind.text(value) if isinstance(plain, frozenset) else plain, source)


# --- Resolves one topic's settings for `tierd config show`: the given configuration, plus the topic's own settings.
_MAX_NOTE_CHARS = 1_000


def resolve_topic(settings: Settings, name: str) -> tuple[list[EffectiveSetting], str | None]:
    """Return the topic's settings, and a note unless the running daemon uses exactly these values."""
    defaults = settings.topic_defaults
    try:
        topic = _describe(settings, name)
    except (TierdError, OSError) as error:
        found = defaults.in_force_watched(name) if mode_of(settings).follows_cluster else defaults.in_force(name)
        return found, printable(f"assuming that the topic has no settings of its own: {error}", _MAX_NOTE_CHARS)
    found = defaults.in_force(name, topic["overrides"], adopted=topic["adopted"])
    if mode_of(settings).follows_cluster:
        found = defaults.in_force_watched(name)
    if not topic["running"]:
        return found, "; ".join(topic["notes"])
    actual = {key: setting["value"] for key, setting in topic["settings"].items()}
    different = [s.name for s in found if s.name in actual and actual[s.name] != json_value(s.name, s.text)]
    if not different:
        return found, None
    return found, f"the running daemon has other values for {', '.join(different)}; see `tierd topics describe`"


def _describe(settings: Settings, name: str) -> dict[str, Any]:
    try:
        return dict(send_request(settings.control_socket, "describe topic", name=name, kafka=False).result)
    except NotRunning:
        from tierd.daemon.offline.topics import StoredTopics

        stored = StoredTopics(settings)
        if all(row.name != name for row in stored.registered):
            raise
        return stored.describe(name, needs_kafka=False)
