"""Looks up a setting by its name, and explains a name that is not a setting."""

import re
from collections.abc import Iterable, Mapping
from difflib import SequenceMatcher, get_close_matches

from tierd.config.listeners import Endpoint
from tierd.config.location_types import Secret
from tierd.config.model import SettingField, daemon_settings
from tierd.config.source_cluster import Properties, is_secret
from tierd.config.topic_definitions import BY_NAME, REMOVED, describe_removed

# --- Looks up the definition of a daemon setting by its dotted path.
LISTENER_NAME = re.compile("[A-Z][A-Z0-9_-]*")
DATA_DIRS = "data.dirs"
"""The name under which `config show --json` prints `data` as an array. Like every name there, it can be set."""
FIELDS: Mapping[str, SettingField] = {field.setting.path: field for field in daemon_settings()}
CLIENT_TABLES = tuple(path for path, field in FIELDS.items() if isinstance(field.setting.kind, Properties))
FILE_TABLES = ("watch", "watch.client", "mirror", "listener", "http", "remote", "remote.s3", "remote.azure", "defaults")
"""The tables for which the sample file and `tierd init` write a header, in that order."""
_ENDPOINT = {field.setting for field in daemon_settings(Endpoint)}
LISTENER_FIELDS: Mapping[str, SettingField] = {
    path: field for path, field in FIELDS.items() if field.setting in _ENDPOINT
}
"""The settings of `[listener]` that each named listener also has."""


def find_field(path: str) -> SettingField | None:
    """Return the field for *path*. `listeners.NAME.x` has the same definition as `listener.x`."""
    for table in CLIENT_TABLES:
        if path.startswith(f"{table}."):
            return FIELDS.get(path, FIELDS[table])
    section, _, rest = path.partition(".")
    name, _, setting = rest.partition(".")
    if section == "listeners" and LISTENER_NAME.fullmatch(name):
        return LISTENER_FIELDS.get(f"listener.{setting}")
    return FIELDS.get(path)


def holds_secret(field: SettingField, path: str) -> bool:
    kind = field.setting.kind
    return isinstance(kind, Secret) or (isinstance(kind, Properties) and is_secret(path))


def describes_installation(path: str) -> bool:
    """Whether the setting is a directory, an address or the identity of one daemon."""
    tables = {"data", "state", "mode", "node", "watch", "mirror", "listener", "listeners", "http"}
    return path.partition(".")[0] in tables


def find_table(path: str) -> str:
    """Return the table under which the sample file and `tierd init` write a setting, or "" for the top of the file."""
    return max((table for table in FILE_TABLES if path.startswith(f"{table}.")), key=len, default="")


# --- Explains a name that is not a setting.
# A wrong suggestion can lose data, so a name is suggested only if it is a known synonym or differs by a typing error.
# The value is never repeated, because it may be a secret under a misspelled name.
UNKNOWN = "unknown setting"
_MAX_NAME_CHARS = 200
_KNOWN = frozenset({*FIELDS, *BY_NAME})
_TABLES = frozenset(path[: dot.start()] for path in FIELDS for dot in re.finditer(r"\.", path)) - {"log"}
_S3_PREFIX = re.compile(r"(remote\.)?(s3\.)?(aws\.)?(s3\.)?")
_S3_SYNONYMS = {
    **{path.removeprefix("remote.s3."): path for path in FIELDS if path.startswith("remote.s3.")},
    **dict.fromkeys(("access.key", "key.id"), "remote.s3.access.key.id"),
    **dict.fromkeys(("secret.key", "secret"), "remote.s3.secret.access.key"),
    **dict.fromkeys(("endpoint.url", "endpoint.url.s3"), "remote.s3.endpoint"),
    **dict.fromkeys(("default.region", "region.name"), "remote.s3.region"),
    **dict.fromkeys(("force.path.style", "path.style.access", "addressing.style"), "remote.s3.path.style"),
    **dict.fromkeys(("bucket", "bucket.name", "prefix", "key.prefix", "url"), "remote.url"),
    "profile.name": "remote.s3.profile",
    "security.token": "remote.s3.session.token",
}
_SYNONYMS = {
    **dict.fromkeys(("data.dir", "data.dirs", "data.directory"), "data"),
    **dict.fromkeys(("state.dir", "state.directory"), "state"),
    **dict.fromkeys(("listen", "listener", "listener.port", "listener.host"), "listener.address"),
    **dict.fromkeys(("bootstrap", "bootstrap.servers", "watch.bootstrap.servers"), "watch.bootstrap"),
    **dict.fromkeys(("retention", "remote.retention", "remote.retention.ms"), "retention.ms"),
    "advertise": "listener.advertised",
    "local.retention": "local.retention.ms",
    "remote": "remote.url",
}
_TIME_UNIT = re.compile(r"\.(seconds?|minutes?|hours?|days?)$")


def describe_unknown(name: str) -> str:
    """Return the reason for refusing *name* among the daemon's settings."""
    if name in BY_NAME:
        return 'is a topic setting: put it under [defaults] or [topics."NAME"]'
    return _describe(name, in_topic_table=False)


def describe_unknown_topic_setting(name: str) -> str:
    """Return the reason for refusing *name* in `[defaults]` or `[topics."NAME"]`."""
    if name in FIELDS:
        return f"is not a topic setting: {_describe_place(name)}"
    return _describe(name, in_topic_table=True)


def find_intended(name: str) -> str | None:
    """Return the tierd setting that *name* stands for, or None if that is not certain."""
    dotted = _to_dotted(name)
    intended = _find_known(dotted)
    return None if intended is None else EQUIVALENTS.get(intended, intended)


def _describe(name: str, *, in_topic_table: bool) -> str:
    if name in REMOVED:
        return describe_removed(name)
    dotted = _to_dotted(name)
    intended = _find_known(dotted)
    if intended is None:
        advice = find_kafka_advice(dotted)
        return UNKNOWN if advice is None else f"{UNKNOWN}; Kafka's setting of this kind {advice}"
    target = EQUIVALENTS.get(intended, intended)
    place = " under [defaults]" if target in BY_NAME and not in_topic_table else ""
    unit = ' It takes a unit, such as "7d".' if _TIME_UNIT.search(dotted) and target.endswith(".ms") else ""
    if dotted in EQUIVALENTS:
        return f"is Kafka's broker-level name; in tierd, set {target}{place}.{unit}"
    if dotted.endswith(f".{target}") and not in_topic_table and dotted.removesuffix(f".{target}") in _TABLES:
        unit = f" In TOML, a key belongs to the last [table] above it: {_describe_place(target)}."
    return f"{UNKNOWN}; did you mean {target}{place}?{unit}"


def _describe_place(name: str) -> str:
    """TOML rejects a dotted key at the top of a file that also has a header for its table."""
    at_top = "put it before the first [table] of the file"
    table = find_table(name)
    if not table:
        return at_top
    return f"write {name.removeprefix(f'{table}.')} under [{table}], or without that table, {at_top}"


def _to_dotted(name: str) -> str:
    """Rewrite snake_case, kebab-case, camelCase and upper case names with dots."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|[-_]", ".", name[:_MAX_NAME_CHARS])
    return words.lower()


def _find_known(dotted: str) -> str | None:
    """Return the setting of tierd or the key of EQUIVALENTS that *dotted* stands for."""
    for name in (dotted, _TIME_UNIT.sub(".ms", dotted), f"tierd.{dotted}"):
        if name in _KNOWN or name in EQUIVALENTS:
            return name
        if name in _SYNONYMS:
            return _SYNONYMS[name]
    if (s3 := _S3_SYNONYMS.get(_S3_PREFIX.sub("", dotted, count=1))) is not None:
        return s3
    if (listener := re.fullmatch(r"listeners\.(\w+)\.(.+)", dotted)) is not None:
        setting = find_intended(f"listener.{listener[2]}") or ""
        path = f"listeners.{listener[1].upper()}.{setting.removeprefix('listener.')}"
        return path if find_field(path) else None
    if (typo := find_typing_error(dotted, (*_KNOWN, *EQUIVALENTS))) is not None:
        return typo
    return None if find_kafka_advice(dotted) else _find_in_other_table(dotted)


def _find_in_other_table(dotted: str) -> str | None:
    """Return the setting that *dotted* would be if it were in the right table."""
    tails = (dotted.removeprefix(f"{table}.") for table in sorted(_TABLES, key=len) if dotted.startswith(f"{table}."))
    if (known := next((tail for tail in tails if tail in _KNOWN or tail in EQUIVALENTS), None)) is not None:
        return known
    longer = [f"{table}.{dotted}" for table in _TABLES if "." in dotted and f"{table}.{dotted}" in _KNOWN]
    return longer[0] if len(longer) == 1 else None


def find_typing_error(name: str, known: Iterable[str]) -> str | None:
    """Return the one of *known* from which *name* differs by about one character, or by two that are swapped."""
    for candidate in get_close_matches(name, known, n=1, cutoff=0.75):
        matched = sum(block.size for block in SequenceMatcher(None, name, candidate).get_matching_blocks())
        if len(name) + len(candidate) - 2 * matched <= 2 and name[0] == candidate[0]:
            return candidate
    return None


# --- Kafka's broker settings that tierd does not have under the same name: their equivalent, or why there is none.
_LISTENER_NAMES = (
    "connection.failed.authentication.delay.ms",
    "connections.max.reauth.ms",
    "max.connections",
    "max.connections.per.ip",
    "sasl.enabled.mechanisms",
    "sasl.oauthbearer.clock.skew.seconds",
    "sasl.oauthbearer.expected.audience",
    "sasl.oauthbearer.expected.issuer",
    "sasl.oauthbearer.sub.claim.name",
    "sasl.server.max.receive.size",
    "ssl.client.auth",
    "ssl.key.password",
    "ssl.principal.mapping.rules",
)
EQUIVALENTS: Mapping[str, str] = {
    **{name: f"listener.{name}" for name in _LISTENER_NAMES},
    "advertised.listeners": "listener.advertised",
    "broker.id": "node.id",
    "connections.max.idle.ms": "listener.idle.ms",
    "listeners": "listener.address",
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleaner.max.compaction.lag.ms": "max.compaction.lag.ms",
    "log.cleaner.min.cleanable.ratio": "min.cleanable.dirty.ratio",
    "log.cleaner.min.compaction.lag.ms": "min.compaction.lag.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.dir": "data",
    "log.dirs": "data",
    "log.flush.interval.messages": "flush.messages",
    "log.flush.interval.ms": "flush.ms",
    "log.index.interval.bytes": "index.interval.bytes",
    "log.index.size.max.bytes": "segment.index.bytes",
    "log.local.retention.bytes": "local.retention.bytes",
    "log.local.retention.ms": "local.retention.ms",
    "log.message.timestamp.after.max.ms": "message.timestamp.after.max.ms",
    "log.message.timestamp.before.max.ms": "message.timestamp.before.max.ms",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.preallocate": "preallocate",
    "log.retention.bytes": "retention.bytes",
    "log.retention.hours": "retention.ms",
    "log.retention.minutes": "retention.ms",
    "log.retention.ms": "retention.ms",
    "log.roll.hours": "segment.ms",
    "log.roll.jitter.hours": "segment.jitter.ms",
    "log.roll.jitter.ms": "segment.jitter.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "log.segment.delete.delay.ms": "file.delete.delay.ms",
    "message.max.bytes": "max.message.bytes",
    "queued.max.request.bytes": "listener.max.in.flight.bytes",
    "remote.log.manager.copier.thread.pool.size": "remote.copy.threads",
    "remote.log.manager.copy.max.bytes.per.second": "remote.upload.bytes.per.second",
    "remote.log.manager.fetch.max.bytes.per.second": "remote.download.bytes.per.second",
    "remote.log.reader.threads": "remote.read.threads",
    "socket.request.max.bytes": "listener.max.frame.bytes",
}
"""The tierd setting that has the same meaning as each of these Kafka settings."""

_NONE = "has no equivalent in tierd"
_ADVICE = (
    (r"(advertised\.)?(host\.name|port)", "is replaced by listener.address and listener.advertised, each HOST:PORT"),
    (r"listener\.security\.protocol\.map", "is replaced by listener.security.protocol, which each listener has"),
    (r"listener\.name\..+", "is replaced by the settings in [listeners.NAME]"),
    (r"authorizer\.class\.name", "is replaced by authorizer.enable = true"),
    (r"ssl\.keystore\..+", "is replaced by PEM files: listener.ssl.certificate.location and listener.ssl.key.location"),
    (r"ssl\.truststore\..+", "is replaced by a PEM file: listener.ssl.ca.location"),
    (r"sasl\.jaas\.config", "is replaced by `tierd users add`"),
    (r"sasl\.oauthbearer\.jwks\..+", "is replaced by a local file: listener.sasl.oauthbearer.jwks.location"),
    (r"config\.providers(\..+)?", "is replaced by TIERD_* environment variables"),
    (r"(kafka\.metrics|metrics?)\..+|auto\.include\.jmx\.reporter", "is replaced by /metrics on http.address"),
    (
        r"log\.message\.timestamp\.difference\.max\.ms",
        "is replaced by message.timestamp.before.max.ms and message.timestamp.after.max.ms",
    ),
    (
        r"remote\.log\.(storage|metadata)\..+|rsm\.config\..+|rlmm\.config\..+",
        "is replaced by remote.url and the remote.s3 settings; tierd needs no plugin",
    ),
    (
        r".+\.replication\.factor",
        f"{_NONE}, which stores one replica; to accept topics that request more, set "
        "tierd.accept.any.replication.factor = true",
    ),
    (r"zookeeper\..+|reserved\.broker\.max\.id|password\.encoder\..+", f"{_NONE}, which does not use ZooKeeper"),
    (
        r"(controller|metadata|broker|initial\.broker|control\.plane|controlled\.shutdown)\..+|process\.roles",
        f"{_NONE}, which is a single node without a KRaft controller",
    ),
    (
        r"(replica|replication|num\.replica|follower|leader|(auto|eligible)\.leader)\..+|.*inter\.broker\..+"
        r"|.+\.min\.isr",
        f"{_NONE}, which stores one replica",
    ),
    (
        r"(ssl|sasl|socket|share|delegation\.token|add\.partitions|alter|offsets|transaction|log\.(cleaner|flush|dir))"
        r"\..+|group\.(consumer|coordinator|share|streams|(min|max)\.session)\..+|.+\.(class(\.name)?|threads)"
        r"|.+\.purgatory\..+|remote\.(log\.(index|manager|reader)|fetch|list)\..+|quota\.\w+\.default"
        r"|cordoned\.log\.dirs|delete\.topic\.enable|early\.start\.listeners|(fetch|telemetry)\.max\.bytes"
        r"|log\.message\.(downconversion\.enable|format\.version)|num\.recovery\.threads\.per\.data\.dir"
        r"|max\.(connection\.creation\.rate|connections\.per\.ip\.overrides|request\.partition\.size\.limit)"
        r"|queued\.max\.requests|request\.timeout\.ms|security\.providers",
        _NONE,
    ),
)
"""Patterns for the families of Kafka's other settings, and the advice for each. The first match applies."""


def find_kafka_advice(name: str) -> str | None:
    """Return what to do about a Kafka setting that has no entry in EQUIVALENTS, or None if *name* is not Kafka's."""
    return next((advice for pattern, advice in _ADVICE if re.fullmatch(pattern, name)), None)
