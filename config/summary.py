"""The summary of the settings shown at startup and by `tierd config check`: locations, retention and warnings."""

import re
from collections.abc import Iterator

from tierd.base.clock import format_iso
from tierd.base.session import ANONYMOUS
from tierd.config.cautions import find_missing_units
from tierd.config.model import Settings
from tierd.config.modes import KafkaSource, mode_of
from tierd.config.spelling_checks import find_spelling_warnings
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.config.topic_patterns import is_pattern
from tierd.config.topic_precedence import is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.config.units import show_bytes, show_ms
from tierd.config.urls import parse_bucket_url
from tierd.config.watch import DESCRIPTORS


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
        resolve(name).lets_go for name in settings.topics if is_pattern(name)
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
