"""The definitions of all topic settings, and their conversion to and from Kafka's string format.

Names, ranges and error messages are those of Kafka 4.3. The defaults come from `TopicSettings`. A setting without a
field is accepted, stored and reported, but has no effect on a single node.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from tierd.base.errors import UsageError
from tierd.config.topic_settings import DAY_MS, HOUR_MS, MIB, TopicSettings
from tierd.config.value_types import (
    BYTES,
    INT_MAX,
    LONG_MAX,
    MILLIS,
    Boolean,
    Choice,
    ChoiceSet,
    Number,
    Ratio,
    Text,
    Value,
    ValueType,
)

SAME_AS_TOTAL = -2
"""As a local retention limit, this value means "the same as the total limit", as in Kafka."""


class TopicConfigError(UsageError):
    """A topic setting is unknown or out of range. Clients receive INVALID_CONFIG (40)."""


class LimitConflict(TopicConfigError):
    """The local retention limit *local* exceeds the total limit *total*. The values are in Kafka's notation."""

    def __init__(self, local: str, local_value: str, total: str, total_value: str) -> None:
        reason = f"Value must not be more than {total} ({total_value})"
        super().__init__(f"Invalid value {local_value} for configuration {local}: {reason}")
        self.local = local
        self.local_value = local_value
        self.total = total
        self.total_value = total_value


@dataclass(frozen=True, slots=True)
class TopicRule:
    """One topic setting. `name` is Kafka's name, and `field` is the `TopicSettings` attribute, or None for no
    effect."""

    name: str
    kind: ValueType
    doc: str
    field: str | None
    default: Value


_DEFAULTS = TopicSettings()


def _rule(name: str, kind: ValueType, doc: str) -> TopicRule:
    field = name.replace(".", "_")
    return TopicRule(name, kind, doc, field, getattr(_DEFAULTS, field))


def _ignored_rule(name: str, kind: ValueType, default: Value, doc: str) -> TopicRule:
    return TopicRule(name, kind, doc + " Has no effect in tierd.", None, default)


_NO_LIMIT_BYTES = Number(-1, unit=BYTES, none=-1)
_NO_LIMIT_MS = Number(-1, unit=MILLIS, none=-1)
_LOCAL_BYTES = Number(SAME_AS_TOTAL, unit=BYTES, none=-1)
_LOCAL_MS = Number(SAME_AS_TOTAL, unit=MILLIS, none=-1)
_FOREVER_MS = Number(1, unit=MILLIS, none=LONG_MAX)

RULES: tuple[TopicRule, ...] = (
    _rule(
        "cleanup.policy",
        ChoiceSet(("delete", "compact"), none=True),
        "Whether old data is deleted, compacted by key, or both.",
    ),
    _rule(
        "compression.type",
        Choice(("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer")),
        "Codec of stored batches. tierd always keeps the producer's codec.",
    ),
    _rule(
        "delete.retention.ms",
        Number(0, unit=MILLIS),
        "How long tombstones and obsolete transaction markers are kept after compaction.",
    ),
    _rule("file.delete.delay.ms", Number(0, unit=MILLIS), "Delay between renaming a file to .deleted and removing it."),
    _rule("flush.messages", Number(1, none=LONG_MAX), "Number of records after which the log is flushed to disk."),
    _rule("flush.ms", Number(0, unit=MILLIS, none=LONG_MAX), "Time after which the log is flushed to disk."),
    _rule("index.interval.bytes", Number(0, INT_MAX, BYTES), "Log bytes between offset index entries."),
    _rule("internal.segment.bytes", Number(1, INT_MAX, BYTES), "segment.bytes without its minimum, for tests."),
    _rule(
        "local.retention.bytes",
        _LOCAL_BYTES,
        "Bytes of uploaded data kept locally per partition. -2: same as retention.bytes.",
    ),
    _rule("local.retention.ms", _LOCAL_MS, "How long uploaded data is kept locally. -2: same as retention.ms."),
    _rule(
        "max.compaction.lag.ms",
        _FOREVER_MS,
        "Maximum time that a record stays uncompacted. Its segment is then rolled and compacted.",
    ),
    _rule("max.message.bytes", Number(0, INT_MAX, BYTES), "Maximum batch size, as sent by the producer."),
    _rule(
        "message.timestamp.after.max.ms", Number(0, unit=MILLIS), "How far a record's timestamp may be in the future."
    ),
    _rule(
        "message.timestamp.before.max.ms",
        Number(0, unit=MILLIS, none=LONG_MAX),
        "How far a record's timestamp may be in the past.",
    ),
    _rule(
        "message.timestamp.type",
        Choice(("CreateTime", "LogAppendTime")),
        "Whether records get the producer's or the broker's timestamp.",
    ),
    _rule(
        "min.cleanable.dirty.ratio",
        Ratio(),
        "Fraction of uncompacted bytes in closed segments that triggers compaction.",
    ),
    _rule("min.compaction.lag.ms", Number(0, unit=MILLIS), "Minimum time that a record stays uncompacted."),
    _rule("min.insync.replicas", Number(1, INT_MAX), "Replicas required for acks=all. tierd has one."),
    _rule("preallocate", Boolean(), "Preallocate new segment files."),
    _rule("remote.log.copy.disable", Boolean(), "Stop uploading. Uploaded data stays readable."),
    _rule(
        "remote.log.delete.on.disable",
        Boolean(),
        "Delete remote data when remote.storage.enable is turned off. Stored, but has no effect yet.",
    ),
    _rule(
        "remote.storage.enable",
        Boolean(),
        "Upload closed segments. Always false for internal topics and without a bucket.",
    ),
    _rule("retention.bytes", _NO_LIMIT_BYTES, "Bytes kept per partition, locally and remotely combined."),
    _rule("retention.ms", _NO_LIMIT_MS, "How long data is kept, locally or remotely."),
    _rule(
        "segment.bytes",
        Number(MIB, INT_MAX, BYTES),
        "Size at which a segment rolls. Only closed segments are uploaded.",
    ),
    _rule("segment.index.bytes", Number(4, INT_MAX, BYTES), "Maximum index size. A full index rolls the segment."),
    _rule(
        "segment.jitter.ms",
        Number(0, unit=MILLIS),
        "Maximum random time subtracted from segment.ms, to spread out rolls.",
    ),
    _rule("segment.ms", _FOREVER_MS, "Age, by record timestamps, at which a segment rolls."),
    _rule(
        "tierd.acks.durability",
        Choice(("cache", "disk", "bucket")),
        "What acks=all waits for: the page cache (as in Kafka), the disk, or the write-ahead log in the bucket. "
        "Consumers wait for the same.",
    ),
    _rule(
        "tierd.archive.compact",
        Boolean(),
        "In mirror and watch mode, compact the archive of a topic that Kafka compacts, instead of keeping its history.",
    ),
    _rule(
        "tierd.archive.max.age.ms",
        _NO_LIMIT_MS,
        "Age at which the active segment rolls so that it can be uploaded; in watch mode, at which its stable part is "
        "uploaded. Without a write-ahead log, it limits the data lost with the host. The default in watch mode is 5m.",
    ),
    _rule(
        "tierd.copy.lag.ms",
        Number(0, unit=MILLIS),
        "Delay between a segment's last append and its upload. It stays local until then, even on a full disk.",
    ),
    _rule(
        "tierd.delete.delay.ms",
        Number(0, unit=MILLIS),
        "How long expired data, deleted topics and replaced segments remain in the bucket.",
    ),
    _rule("tierd.merge.enable", Boolean(), "Merge small adjacent segments in the bucket once a day."),
    _ignored_rule("compression.gzip.level", Number(-1, 9), -1, "gzip level."),
    _ignored_rule("compression.lz4.level", Number(1, 17), 9, "lz4 level."),
    _ignored_rule("compression.zstd.level", Number(-131072, 22), 3, "zstd level."),
    _ignored_rule("follower.replication.throttled.replicas", Text(), "", "Throttled followers."),
    _ignored_rule("leader.replication.throttled.replicas", Text(), "", "Throttled leaders."),
    _ignored_rule("unclean.leader.election.enable", Boolean(), False, "Let out-of-sync replicas lead."),
)

BY_NAME: Mapping[str, TopicRule] = {rule.name: rule for rule in RULES}


def check_overrides(overrides: Mapping[str, str]) -> dict[str, str]:
    """Validate each of a client's settings, and return them in Kafka's format for the registry.

    Raise TopicConfigError with Kafka's message for the first that is unknown or out of range. `TopicDefaults.check`
    also finds conflicts between settings. A removed setting is dropped, because stored topics may have it.
    """
    return {name: _validate(name, text) for name, text in overrides.items() if name not in REMOVED}


def _validate(name: str, text: str) -> str:
    rule = BY_NAME.get(name)
    if rule is None:
        raise TopicConfigError(f"Unknown topic config name: {name}")
    try:
        return rule.kind.text(rule.kind.read_kafka(text))
    except ValueError as error:
        raise TopicConfigError(f"Invalid value {text} for configuration {name}: {error}") from error


def to_fields(texts: Mapping[str, str]) -> dict[str, Value]:
    """Convert validated strings to `TopicSettings` field values, omitting settings that have no field."""
    rules = (BY_NAME[name] for name in texts)
    return {rule.field: rule.kind.read_kafka(texts[rule.name]) for rule in rules if rule.field is not None}


def to_texts(settings: TopicSettings) -> dict[str, str]:
    """Return all settings by Kafka's name and in Kafka's format, for DescribeConfigs.

    As in Kafka, `internal.segment.bytes` is omitted unless it is set.
    """
    texts = {}
    for rule in RULES:
        value = rule.default if rule.field is None else getattr(settings, rule.field)
        if rule.field != "internal_segment_bytes" or value is not None:
            texts[rule.name] = rule.kind.text(value)
    return texts


def json_value(name: str, text: str) -> object:
    """Convert Kafka's format to a JSON number, boolean or string. What tierd cannot parse stays a string."""
    try:
        value = BY_NAME[name].kind.read_kafka(text)
    except KeyError, ValueError:
        return text
    return int(text) if value is None else text if isinstance(value, frozenset) else value


# --- Recognizes a total retention limit whose unit was probably forgotten, such as `retention.ms = 365`.
# Such a limit would delete nearly everything, so every source refuses it, except Kafka's protocol, which has no units.
# A value with a unit is meant, however small it is.
TOTAL_LIMITS = ("retention.ms", "retention.bytes")
_NUMBER = re.compile(r"[+-]?[\d_,. ]++([eE][+-]?\d+)?")
_DAY_S = 86_400


def lacks_unit(value: object) -> bool:
    """Whether *value* is a positive number without a unit."""
    text = str(value).strip()
    return _NUMBER.fullmatch(text) is not None and re.match(r"\+?[0_,.]*+[1-9]", text) is not None


def find_forgotten_unit(name: str, given: object, text: str) -> str | None:
    """Return why *given* is refused for the topic setting *name*, or None. *text* is the value in Kafka's format."""
    if not _is_suspect(name, text) or _NUMBER.fullmatch(str(given).strip()) is None:
        return None
    unit, likely = ("milliseconds", "s" if int(text) >= 3600 else "d") if name.endswith(".ms") else ("bytes", "GiB")
    meant = add_unit(name, text)
    remedy = f'add a unit, such as "{text}{likely}"' if int(text) else "write -1 for no limit"
    return f'a plain number is in {unit}, so nearly all records would be deleted; {remedy}, or "{meant}" if it is meant'


def add_unit(name: str, text: str) -> str:
    """Return *text*, a value in Kafka's format, with a unit if it would be refused without one."""
    return BY_NAME[name].kind.show(int(text)) if _is_suspect(name, text) else text


def _is_suspect(name: str, text: str) -> bool:
    if name not in TOTAL_LIMITS or not text.isdecimal():
        return False
    limit = int(text)
    if name == "retention.bytes":
        return limit < MIB
    is_days_in_seconds = limit < DAY_MS and limit % _DAY_S == 0 and limit % HOUR_MS != 0
    return limit < HOUR_MS or is_days_in_seconds


# --- The settings that earlier releases had. Each is refused (see `problems.Refusal`), and a daemon ignores it.
REMOVED: dict[str, str] = {
    "tierd.validate.records": "delete it, because every produced record is validated",
    "watch.compacted": "delete it, because compacted topics are archived unless watch.topics.exclude names them",
    "watch.pin.vouched": "delete it, and run `tierd gaps vouch TOPIC` when pins are stranded",
}
"""What to do instead, as one sentence, by the name of the daemon or topic setting."""


def describe_removed(name: str) -> str:
    return f"this setting was removed: {REMOVED[name]}"
