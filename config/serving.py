"""Loads the settings of a daemon at startup and for a reload, and summarizes them."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from tierd.base.clock import format_iso
from tierd.base.session import ANONYMOUS
from tierd.config.command_line import CommandLineOptions
from tierd.config.listeners import Endpoint
from tierd.config.load import SettingsError, SettingsReport, load_report
from tierd.config.model import ARCHIVE, NOT_SET, Settings, daemon_settings, format_value, get_value
from tierd.config.modes import KafkaSource, mode_of
from tierd.config.problems import SettingProblem, with_variable
from tierd.config.source_cluster import DESCRIPTORS
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_names import SCHEMAS_TOPIC, is_table_pattern
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.config.units import show_bytes, show_ms
from tierd.config.urls import parse_bucket_url
from tierd.config.validation import find_conflicts
from tierd.config.warnings import find_missing_units, find_spelling_warnings


# --- Loads the settings of a daemon, for `tierd serve`, `tierd archive` and `tierd config check` alike.
def load_for_serving(options: CommandLineOptions) -> SettingsReport:
    """Like `load_report`, with the rules and warnings that apply only to a daemon."""
    report = load_report(options, need_data=True)
    if (settings := report.settings) is None:
        return report
    problems = tuple(with_variable(problem, report.sources) for problem in _find_problems(settings, options))
    if problems:
        return replace(report, settings=None, problems=problems)
    return replace(report, warnings=(*report.warnings, *find_warnings(settings)))


def _find_problems(settings: Settings, options: CommandLineOptions) -> Iterator[SettingProblem]:
    # `tierd archive` may be given the file of a watch or mirror mode installation.
    if options.mode == ARCHIVE and not options.kafka_config and not options.bootstrap:
        return
    mirrors = mode_of(settings).mirrors_cluster
    if not settings.is_watch and (settings.watch.kafka_config or settings.watch.bootstrap):
        path = "watch.kafka.config" if settings.watch.kafka_config else "watch.bootstrap"
        why = "--kafka-config and --bootstrap require --mode watch; --bootstrap also applies to --mode mirror"
        yield SettingProblem(path, None, "requires --mode watch; a mirror reads mirror.bootstrap" if mirrors else why)
    if mode_of(settings).follows_cluster and settings.remote.wal_interval_ms is not None:
        remedy = "remove it, and shorten tierd.archive.max.age.ms of the topics that need it, or use mirror mode"
        yield SettingProblem("remote.wal.interval.ms", None, f"watch mode has no write-ahead log: {remedy}")
    if mirrors and settings.remote.url is None:
        yield SettingProblem("remote.url", None, "no bucket given: pass --remote URL")
    if mirrors and not settings.mirror.bootstrap:
        yield SettingProblem("mirror.bootstrap", None, "required in mirror mode: pass --bootstrap HOST:PORT")
    if settings.mirror.bootstrap and "mode" not in settings.model_fields_set:  # own mode would claim the prefix
        yield SettingProblem("mirror.bootstrap", None, 'requires mode = "mirror"; after a promotion, remove it')


# --- Configuration reload: which settings a running daemon applies ("live" settings), and which need a restart.
# A live setting affects neither guarantees given to clients nor data already on disk or in the bucket.
LIVE: Final = (
    "tierd.disk.evict.bytes",
    "tierd.disk.drop.bytes",
    "tierd.disk.slow.bytes",
    "mirror.fetch.bytes.per.second",
    "remote.upload.bytes.per.second",
    "remote.download.bytes.per.second",
    "remote.requests.per.second",
    "remote.retry.max.ms",
    "remote.sweep.interval.ms",
    "remote.index.",
    "remote.verify.",
    "prices.",
)
"""The paths of the live settings. An entry that ends in a dot is a prefix."""


UNCHANGED: Final = "the settings are invalid, so nothing was changed"


def is_live(path: str) -> bool:
    return any(path == entry or (entry.endswith(".") and path.startswith(entry)) for entry in LIVE)


@dataclass(frozen=True, slots=True)
class Change:
    path: str
    before: str
    """Formatted for display, like `after`, except that topic settings are in Kafka's format."""
    after: str
    live: bool
    """Whether it takes effect without a restart."""

    def __str__(self) -> str:
        is_topic_setting = not self.live and self.path.startswith(("defaults.", "topics."))
        advice = " (`tierd topics alter` changes a topic at once)" if is_topic_setting else ""
        return f"{self.path}: {self._with_unit(self.before)} -> {self._with_unit(self.after)}{advice}"

    def _with_unit(self, text: str) -> str:
        name = self.path.rpartition('".' if self.path.startswith("topics.") else "defaults.")[2]
        if name not in BY_NAME or name == self.path or text == NOT_SET:
            return text
        kind = BY_NAME[name].kind
        return kind.show(kind.read_kafka(text))


def find_changes(now: Settings, wanted: Settings) -> tuple[Change, ...]:
    """Return the differences between the running settings *now* and the reloaded ones."""
    before, after = dict(_all_values(now)), dict(_all_values(wanted))
    unset = (None, NOT_SET)
    return tuple(
        Change(path, before.get(path, unset)[1], after.get(path, unset)[1], is_live(path))
        for path in dict.fromkeys((*before, *after))
        if before.get(path, unset)[0] != after.get(path, unset)[0]
    )


def apply_live_settings(now: Settings, wanted: Settings) -> Settings:
    """Return *now* with the live settings of *wanted*. Raise SettingsError if that combination is invalid."""
    settings = now.model_copy(update={"is_disk_slow_default": wanted.is_disk_slow_default})
    for field in daemon_settings():
        if is_live(field.setting.path):
            settings = _replace_setting(settings, field.attributes, get_value(field, wanted))
    problems = list(find_conflicts(settings))
    if problems:
        raise SettingsError(problems)
    return settings


def _replace_setting(section: Any, attributes: Sequence[str], value: object) -> Any:
    """Return a copy of *section* with the setting at *attributes* replaced by *value*."""
    name, *below = attributes
    return section.model_copy(update={name: _replace_setting(getattr(section, name), below, value) if below else value})


def _all_values(settings: Settings) -> Iterator[tuple[str, tuple[object, str]]]:
    """Yield (path, (value, displayed value)) for every setting."""
    yield from _section_values(settings, "")
    for name, endpoint in settings.listeners.items():
        yield from _section_values(endpoint, f"listeners.{name}.")
    tables = {
        "defaults": settings.defaults,
        **{f'topics."{topic}"': values for topic, values in settings.topics.items()},
    }
    for table_path, table in tables.items():
        for name, text in table.items():
            yield f"{table_path}.{name}", (text, text)


def _section_values(section: Settings | Endpoint, prefix: str) -> Iterator[tuple[str, tuple[object, str]]]:
    for field in daemon_settings(type(section)):
        path, value = field.setting.path, get_value(field, section)
        yield prefix + (path.removeprefix("listener.") if prefix else path), (value, format_value(field, value))


# --- The summary of the settings shown at startup and by `tierd config check`: locations, retention and warnings.
def explain(settings: Settings) -> list[str]:
    """Return the summary lines for the defaults and for each topic in tierd.toml. Client overrides are not included."""
    if not mode_of(settings).writes_bucket:
        every = show_ms(settings.remote.refresh_interval_ms)
        view = f"refreshed every {every}" if settings.as_of_ms is None else f"as of {format_iso(settings.as_of_ms)}"
        return [f"archive: {settings.remote.url}, read-only, {view}; state: {settings.state_dir}"]
    if mode_of(settings).reads_broker_files:
        return [*_describe_watch_mode(settings), *_describe_exemption(settings)]
    layers = settings.topic_defaults
    lines = [f"data: {', '.join(map(str, settings.data_dirs))}; state: {settings.state_dir}"]
    if mode_of(settings).mirrors_cluster:
        servers = ",".join(map(str, settings.mirror.bootstrap))
        lines.append(f"mirror of the Kafka cluster at {servers}; {_describe_selection(settings.mirror)}")
    lines += _describe_tiering(settings, layers.resolve(""))
    for topic in sorted(settings.topics):
        resolved = layers.resolve(topic)
        lines.append(f"topic {topic}: " + "; ".join(_describe_retention(resolved)))
    return [*lines, *_describe_exemption(settings)]


def _describe_exemption(settings: Settings) -> Iterator[str]:
    mode, layers = mode_of(settings), settings.topic_defaults
    resolve = layers.resolve_watched if mode.follows_cluster else layers.resolve
    has_general_limit = resolve("").lets_go or any(
        resolve(name).lets_go for name in settings.topics if is_table_pattern(name)
    )
    if mode.has_source and has_general_limit:
        yield (
            "topics whose cleanup policy in Kafka is only compact, or is unknown: "
            'only the retention limits in [topics."NAME"] apply'
        )


def _describe_selection(source: KafkaSource) -> str:
    return f"topics: {','.join(source.include)}" + (f" except {','.join(source.exclude)}" if source.exclude else "")


def _describe_watch_mode(settings: Settings) -> Iterator[str]:
    watch, layers = settings.watch, settings.topic_defaults
    yield f"watch: node {settings.node_id} of the Kafka cluster at {','.join(map(str, watch.bootstrap))}"
    yield f"Kafka log directories (read-only): {', '.join(map(str, watch.log_dirs))}; state: {settings.state_dir}"
    yield f"bucket: {settings.remote.url}; {_describe_selection(watch)}; internal topics are skipped"
    schemas = layers.resolve_watched(SCHEMAS_TOPIC)
    if watch.wants(SCHEMAS_TOPIC) and schemas.is_uploaded:
        kept = "" if schemas.lets_go else ", with unlimited retention"
        yield f"{SCHEMAS_TOPIC}: archived if it exists{kept}"
    if (age_ms := layers.resolve_watched("").tierd_archive_max_age_ms) is None:
        yield "active segments: uploaded only when Kafka closes them (tierd.archive.max.age.ms=-1)"
    else:
        yield f"active segments: uploaded when their oldest unarchived record is {show_ms(age_ms)} old"
    for table in ("", *sorted(settings.topics.keys() - {"*"})):
        topic = layers.resolve_watched(table)
        if not is_internal(table) and (not table or topic.lets_go or layers.resolve_watched("").lets_go):
            limits = _describe_limits(topic.retention_ms, topic.retention_bytes) if topic.lets_go else "unlimited"
            yield f"{f'topic {table}: ' if table else ''}archive retention: {limits}"


def explain_adopted(settings: Settings) -> str | None:
    """Describe the retention of topics adopted from Kafka, or return None if it equals the defaults."""
    layers = settings.topic_defaults
    topic = layers.resolve("", adopted=True)
    return (
        None if topic == layers.resolve("") else "topics adopted from Kafka: " + "; ".join(_describe_retention(topic))
    )


def find_warnings(settings: Settings) -> list[str]:
    """Return warnings about settings that are valid but rarely intended."""
    warnings = [
        *_bucket_warnings(settings.remote.url or ""),
        *find_spelling_warnings(settings),
        *_listener_warnings(settings),
        *_access_warnings(settings),
        *find_missing_units(settings),
    ]
    if mode_of(settings).reads_broker_files and settings.watch.pin == DESCRIPTORS:
        warnings.append(
            "watch.pin=descriptors: segments that Kafka deletes before they are uploaded are lost if tierd or the "
            "machine stops; use watch.pin=links to keep them"
        )
    return warnings


def _bucket_warnings(url: str) -> Iterator[str]:
    prefix = parse_bucket_url(url).prefix if url else ""
    if prefix and not prefix.endswith("/") and not re.search(r"[?#\s]", prefix):
        begin = f'keys begin with "{prefix}tierd/"'
        yield f'remote.url = "{url}": the prefix does not end in /, so {begin}; write "{url}/"'


def _listener_warnings(settings: Settings) -> Iterator[str]:
    if settings.listener.is_customized and not settings.has_default_listener:
        yield f"[listener] has no address, so {settings.mode} mode does not open it: set listener.address"
    cleartext = {"PLAIN", "OAUTHBEARER"}
    for name, listener in settings.endpoints.items():
        if listener.security_protocol == "SASL_PLAINTEXT" and not listener.address.is_loopback:
            for mechanism in sorted(cleartext & listener.sasl.mechanisms):
                credentials = "passwords" if mechanism == "PLAIN" else "tokens"
                yield f"listener {name}: {mechanism} sends {credentials} over the network unencrypted; use SASL_SSL"


def _access_warnings(settings: Settings) -> Iterator[str]:
    access = settings.access
    if access.authorizer and not access.super_users and not access.allow_without_acl:
        yield "authorizer.enable is set without super.users, so no client can create the first ACL"
    if access.authorizer and ANONYMOUS in access.super_users:
        yield f"super.users contains {ANONYMOUS}: unauthenticated clients may perform every operation"


def _describe_tiering(settings: Settings, topic: TopicSettings) -> Iterator[str]:
    if settings.remote.url is None:
        yield "bucket: none (see --remote); all data stays on the local disk"
    elif topic.remote_storage_enable:
        yield f"bucket: {settings.remote.url}; a segment is uploaded when it rolls, at {_describe_roll(topic)}"
    else:
        yield f"bucket: {settings.remote.url}; only topics with remote.storage.enable=true are uploaded"
    if settings.remote.url is not None and (interval_ms := settings.remote.wal_interval_ms) is not None:
        yield f"write-ahead log: new records are uploaded every {show_ms(interval_ms)}"
    yield from _describe_retention(topic)


def _describe_roll(topic: TopicSettings) -> str:
    age_ms = min((ms for ms in (topic.segment_ms, topic.tierd_archive_max_age_ms) if ms is not None), default=None)
    return show_bytes(topic.roll_bytes) + ("" if age_ms is None else f" or after {show_ms(age_ms)}")


def _describe_retention(topic: TopicSettings) -> Iterator[str]:
    if topic.remote_storage_enable:
        local = _describe_limits(topic.local_retention_ms, topic.local_retention_bytes)
        yield (
            f"local retention: {local} (only uploaded segments are evicted)" if local else "local retention: unlimited"
        )
    label = "remote retention" if topic.remote_storage_enable else "retention"
    if not topic.deletes:
        yield f"{label}: unlimited (cleanup.policy={','.join(sorted(topic.cleanup_policy)) or 'empty'})"
        return
    total = _describe_limits(topic.retention_ms, topic.retention_bytes)
    delay = (
        f" (objects are deleted {show_ms(topic.tierd_delete_delay_ms)} later)" if topic.remote_storage_enable else ""
    )
    yield f"{label}: {total}{delay}" if total else f"{label}: unlimited"


def _describe_limits(age_ms: int | None, size_bytes: int | None) -> str:
    parts = [] if age_ms is None else [show_ms(age_ms)]
    if size_bytes is not None:
        parts.append(f"{show_bytes(size_bytes)} per partition")
    return " or ".join(parts)
