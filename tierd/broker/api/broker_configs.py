"""The broker's settings as DescribeConfigs reports them: also under Kafka's names, and in Kafka's units and types."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from tierd.config.kafka_names import EQUIVALENTS
from tierd.config.location_types import HostPort, Secret
from tierd.config.model import Settings, daemon_settings
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_precedence import Source, TopicDefaults
from tierd.config.topic_settings import HOUR_MS
from tierd.config.value_types import INT_MAX, LONG_MAX, Boolean, ChoiceSet, Number, Ratio, TextList

BOOLEAN, STRING, INT, SHORT, LONG, DOUBLE, LIST, PASSWORD = 1, 2, 3, 4, 5, 6, 7, 9
"""Config types on the wire."""
_SAME_NAME = (
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.type",
    "compression.zstd.level",
    "min.insync.replicas",
    "unclean.leader.election.enable",
)
"""The topic settings whose default has the same name in Kafka's broker."""
BROKER_NAMES = {name: kafkas for kafkas, name in EQUIVALENTS.items() if not kafkas.endswith((".hours", ".minutes"))}
"""Kafka's name of the broker setting from which a topic setting is inherited, where that differs."""
_FIXED = {
    "default.replication.factor": ("1", INT),
    "delete.topic.enable": ("true", BOOLEAN),
    "offsets.topic.replication.factor": ("1", SHORT),
    "transaction.state.log.min.isr": ("1", INT),
    "transaction.state.log.replication.factor": ("1", SHORT),
}
_LONG_IN_KAFKA = ("log.cleaner.backoff.ms", "log.retention.check.interval.ms", "offsets.retention.check.interval.ms")
"""A number's type otherwise follows from its bounds, which are lower in tierd for these settings."""
_BANDWIDTH_LIMITS = ("remote.log.manager.copy.max.bytes.per.second", "remote.log.manager.fetch.max.bytes.per.second")
"""No limit is the largest long in Kafka, and 0 in tierd."""


class BrokerConfig(NamedTuple):
    text: str | None
    type: int
    is_default: bool
    doc: str | None = None


def find_config_type(kind: object) -> int:
    match kind:
        case Boolean():
            return BOOLEAN
        case Number(most=most):
            return INT if most <= INT_MAX else LONG
        case Ratio():
            return DOUBLE
        case ChoiceSet() | TextList():
            return LIST
        case Secret():
            return PASSWORD
        case _:
            return STRING


def list_broker_configs(settings: Settings, defaults: TopicDefaults, advertised: str) -> dict[str, BrokerConfig]:
    """*advertised* is the value of `advertised.listeners`."""
    own = dict(_iter_daemon_settings(settings))
    of_topics = dict(_iter_topic_defaults(defaults))
    known = own | of_topics
    renamed = {name: known[equivalent] for name, equivalent in EQUIVALENTS.items()}
    for name, config in renamed.items():
        if name.endswith(".hours"):
            renamed[name] = config._replace(text=_to_hours(int(config.text or -1)), type=INT)
        elif name.endswith(".minutes"):  # Kafka has no default for it either, and prefers the milliseconds.
            renamed[name] = config._replace(text=None, type=INT)
        elif name in _BANDWIDTH_LIMITS and config.text == "0":
            renamed[name] = config._replace(text=str(LONG_MAX))
    listeners = ",".join(f"{name}://{HostPort(one.host, one.port)}" for name, one in settings.endpoints.items())
    return {
        **own,
        **renamed,
        **{name: own[name]._replace(type=LONG) for name in _LONG_IN_KAFKA},
        **{name: of_topics[name] for name in _SAME_NAME},
        **{name: BrokerConfig(text, kind, is_default=True) for name, (text, kind) in _FIXED.items()},
        **dict.fromkeys(("log.dir", "log.dirs"), _list_of(",".join(map(str, settings.data_dirs)), own["data"].doc)),
        "listeners": _list_of(listeners, "The address of each listener."),
        "advertised.listeners": _list_of(advertised, "The address that each listener advertises to clients."),
    }


def _iter_daemon_settings(settings: Settings) -> Iterator[tuple[str, BrokerConfig]]:
    for entry in daemon_settings():
        value: Any = settings
        for attribute in entry.attributes:
            value = getattr(value, attribute)
        kind = entry.setting.kind
        if isinstance(kind, Number):
            text = None if value is None and kind.none is None else kind.text(value)
        else:
            text = None if value is None or isinstance(kind, Secret) else kind.show(value)
        is_default = value == entry.default and not entry.required
        yield entry.setting.path, BrokerConfig(text, find_config_type(kind), is_default, entry.setting.doc)


def _iter_topic_defaults(defaults: TopicDefaults) -> Iterator[tuple[str, BrokerConfig]]:
    for item in defaults.in_force(""):
        rule = BY_NAME[item.name]
        yield item.name, BrokerConfig(item.text, find_config_type(rule.kind), item.source is Source.BUILT_IN, rule.doc)


def _to_hours(duration_ms: int) -> str:
    """Round up, so that a short limit does not look like 0."""
    return str(-1 if duration_ms < 0 else min(-(-duration_ms // HOUR_MS), INT_MAX))


def _list_of(text: str, doc: str | None) -> BrokerConfig:
    return BrokerConfig(text, LIST, is_default=False, doc=doc)
