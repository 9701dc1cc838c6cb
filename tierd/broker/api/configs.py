"""Handlers for the config APIs. Topic settings can be changed at run time; broker settings are read-only."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from tierd.base.errors import DiskFull
from tierd.broker.common.ports import Handler
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.network.acceptor import AdvertisedAddress
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.config.location_types import HostPort, Secret
from tierd.config.model import Settings, daemon_settings
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import Source, TopicDefaults
from tierd.config.topic_settings import HOUR_MS
from tierd.config.unknown_names import EQUIVALENTS
from tierd.config.value_types import INT_MAX, LONG_MAX, Boolean, ChoiceSet, Number, Ratio, TextList
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.protocol.primitives import RequestHeader

log = logging.getLogger(__name__)

TOPIC, BROKER = 2, 4
"""Resource types on the wire."""
_BROKER_LOGGER, _CLIENT_METRICS, _GROUP = 8, 16, 32
_LISTABLE_TYPES = frozenset({TOPIC, BROKER, _BROKER_LOGGER, _CLIENT_METRICS, _GROUP})
"""The types that Kafka lists. tierd lists no loggers, client metrics or groups, because none has its own settings."""
_GROUP_SETTINGS = ("consumer.session.timeout.ms", "consumer.heartbeat.interval.ms")
"""Every group inherits these from the broker, where they have the prefix `group.`."""
_RESOURCES_PER_YIELD = 10
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_THROTTLES = ("leader.replication.throttled.replicas", "follower.replication.throttled.replicas")
"""Kafka settings that tierd does not have. Deleting them succeeds all the same."""
_DYNAMIC_TOPIC, _STATIC_BROKER, _DEFAULT = 1, 4, 5
_SOURCES = {Source.TOPIC: _DYNAMIC_TOPIC, Source.BUILT_IN: _DEFAULT}
_LISTS = frozenset({"cleanup.policy", *_THROTTLES})


class ConfigHandlers:
    def __init__(
        self, topics: TopicManager, partitions: PartitionManager, settings: Settings, advertised: AdvertisedAddress
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._settings = settings
        self._advertised = advertised

    def table(self) -> dict[ApiKey, Handler]:
        return {
            ApiKey.DESCRIBE_CONFIGS: self.describe,
            ApiKey.ALTER_CONFIGS: self.alter,
            ApiKey.INCREMENTAL_ALTER_CONFIGS: self.alter,
            ApiKey.LIST_CONFIG_RESOURCES: self.list_resources,
        }

    async def describe(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """Describe topic, group and broker settings. A resource that is requested more than once is returned once."""
        documented = getattr(request, "include_documentation", False)
        resources = iter_yielding(dict.fromkeys(request.resources), _RESOURCES_PER_YIELD)
        return {"results": [self._describe(item, request.include_synonyms, documented) async for item in resources]}

    def _describe(self, resource: Any, synonyms: bool, documented: bool) -> dict[str, object]:
        try:
            rows = self._rows(resource, synonyms, documented)
        except TopicError as error:
            return _result(resource, error.code, str(error), configs=())
        wanted = resource.configuration_keys
        configs = [row for row in rows if not wanted or row["name"] in wanted]
        return _result(resource, ErrorCode.NONE, "", configs=configs)

    def _rows(self, resource: Any, synonyms: bool, documented: bool) -> list[dict[str, object]]:
        kind, name = resource.resource_type, resource.resource_name
        if kind not in _LISTABLE_TYPES:
            raise TopicError(ErrorCode.INVALID_REQUEST, f"Resource type {kind} is not supported.")
        if kind == TOPIC:
            return self._topic_rows(_topic(self._partitions, name), synonyms, documented)
        if kind in (BROKER, _BROKER_LOGGER) and name not in ("", str(self._settings.node_id)):
            raise TopicError(ErrorCode.INVALID_REQUEST, f"Unexpected broker id: {name}")
        if kind == BROKER:
            return list(self._broker_rows(documented)) if name else []
        if not name:
            raise TopicError(ErrorCode.INVALID_REQUEST, "The resource name must not be empty.")
        return list(self._group_rows(synonyms, documented)) if kind == _GROUP else []

    def _topic_rows(self, topic: Topic, synonyms: bool, documented: bool) -> list[dict[str, object]]:
        rows = []
        for setting in self._partitions.defaults.in_force(topic.name, topic.row.config, adopted=topic.row.adopted):
            rule, source = BY_NAME[setting.name], _SOURCES.get(setting.source, _STATIC_BROKER)
            name = setting.name if source == _DYNAMIC_TOPIC else BROKER_NAMES.get(setting.name, setting.name)
            synonym_rows = [{"name": name, "value": setting.text, "source": source}] if synonyms else ()
            row = _setting(
                setting.name,
                setting.text,
                source,
                LIST if setting.name in _LISTS else find_config_type(rule.kind),
                rule.doc if documented else None,
            )
            rows.append({**row, "synonyms": synonym_rows})
        return rows

    def _broker_rows(self, documented: bool) -> Iterable[dict[str, object]]:
        for name, config in self._list_broker_configs().items():
            source = _DEFAULT if config.is_default else _STATIC_BROKER
            row = _setting(name, config.text, source, config.type, config.doc if documented else None)
            yield {**row, "read_only": True, "is_sensitive": config.type == PASSWORD}

    def _group_rows(self, synonyms: bool, documented: bool) -> Iterable[dict[str, object]]:
        configs = self._list_broker_configs()
        for name in _GROUP_SETTINGS:
            config = configs[broker_name := f"group.{name}"]
            source = _DEFAULT if config.is_default else _STATIC_BROKER
            row = _setting(name, config.text, source, config.type, config.doc if documented else None)
            synonym_rows = [{"name": broker_name, "value": config.text, "source": source}] if synonyms else ()
            yield {**row, "synonyms": synonym_rows}

    def _list_broker_configs(self) -> dict[str, BrokerConfig]:
        addresses = ((name, *self._advertised(name)) for name in self._settings.endpoints)
        listeners = ",".join(f"{name}://{HostPort(host, port)}" for name, host, port in addresses)
        return list_broker_configs(self._settings, self._partitions.defaults, listeners)

    async def alter(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """Handle IncrementalAlterConfigs and the older AlterConfigs, which replaces all settings at once."""
        resources = iter_yielding(request.resources, _RESOURCES_PER_YIELD)
        return {"responses": [await self._alter(resource, request.validate_only) async for resource in resources]}

    async def _alter(self, resource: Any, validate_only: bool) -> dict[str, object]:
        try:
            if resource.resource_type == BROKER and all(_is_delete(change) for change in resource.configs):
                # Nothing is ever set on the broker, but kafka-reassign-partitions deletes its throttles.
                return _result(resource, ErrorCode.NONE, None)
            if resource.resource_type != TOPIC or not resource.resource_name:
                raise TopicError(ErrorCode.INVALID_REQUEST, "Only the configs of a topic can be changed at run time.")
            topic = _topic(self._partitions, resource.resource_name)
            config = _apply_changes(topic.row.config, resource.configs, self._list_values(topic))
            await self._topics.reconfigure(topic, config, check_only=validate_only)
        except TopicError as error:
            return _result(resource, error.code, str(error))
        except (DiskFull, OSError) as error:
            log.error("cannot change topic configuration", extra={"topic": resource.resource_name, "why": str(error)})
            return _result(resource, ErrorCode.KAFKA_STORAGE_ERROR, str(error))
        return _result(resource, ErrorCode.NONE, None)

    def _list_values(self, topic: Topic) -> dict[str, str]:
        """Return the effective value of each list setting. APPEND and SUBTRACT apply to it, whatever its source."""
        found = self._partitions.defaults.in_force(topic.name, topic.row.config, adopted=topic.row.adopted)
        return {setting.name: setting.text for setting in found if setting.name in _LISTS and setting.text is not None}

    async def list_resources(self, header: RequestHeader, request: Any) -> dict[str, object]:
        """List the resources that DescribeConfigs can describe."""
        requested = getattr(request, "resource_types", (_CLIENT_METRICS,))
        wanted = frozenset(requested) or _LISTABLE_TYPES
        if not wanted <= _LISTABLE_TYPES:
            return {"error_code": ErrorCode.UNSUPPORTED_VERSION, "config_resources": ()}
        names = [(topic.name, TOPIC) for topic in self._partitions.topics()] if TOPIC in wanted else []
        if BROKER in wanted:
            names.append((str(self._settings.node_id), BROKER))
        rows = [{"resource_name": name, "resource_type": kind} for name, kind in names]
        return {"error_code": ErrorCode.NONE, "config_resources": rows}


def _is_delete(change: Any) -> bool:
    return getattr(change, "config_operation", _SET) == _DELETE


def _apply_changes(config: Mapping[str, str], changes: Sequence[Any], lists: Mapping[str, str]) -> dict[str, str]:
    """Return *config* with the changes applied. *lists* are the effective list values. Raise TopicError if invalid."""
    names = [change.name for change in changes]
    if len(set(names)) != len(names):
        raise TopicError(ErrorCode.INVALID_REQUEST, "Error due to duplicate config keys")
    if not all(hasattr(change, "config_operation") for change in changes):
        return {change.name: _required_value(change) for change in changes}
    changed = dict(config)
    for change in changes:
        if change.config_operation == _DELETE:
            if change.name not in BY_NAME and change.name not in _THROTTLES:
                raise TopicError(ErrorCode.INVALID_CONFIG, f"Unknown topic config name: {change.name}")
            changed.pop(change.name, None)
        elif change.config_operation == _SET:
            changed[change.name] = _required_value(change)
        else:
            changed[change.name] = _apply_list_change(change, lists.get(change.name))
    return changed


def _apply_list_change(change: Any, current: str | None) -> str:
    """Apply APPEND or SUBTRACT to the comma-separated list *current*."""
    if change.name not in _LISTS or change.config_operation not in (_APPEND, _SUBTRACT):
        raise TopicError(
            ErrorCode.INVALID_CONFIG, f"Can't {change.config_operation} to config {change.name}: it is not a list"
        )
    items = [item for item in (current or "").split(",") if item]
    operands = [item.strip() for item in _required_value(change).split(",")]
    if change.config_operation == _APPEND:
        return ",".join([*items, *(item for item in operands if item not in items)])
    return ",".join(item for item in items if item not in operands)


def _required_value(change: Any) -> str:
    if change.value is None:
        raise TopicError(ErrorCode.INVALID_REQUEST, f"Null value not supported for : {change.name}")
    value: str = change.value
    return value


def _topic(partitions: PartitionManager, name: str) -> Topic:
    topic = partitions.topic(name)
    if topic is None and (reason := find_name_error(name)) is not None:
        raise TopicError(ErrorCode.INVALID_TOPIC_EXCEPTION, reason)
    if topic is None:
        raise TopicError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The topic '{name}' does not exist.")
    return topic


def _setting(name: str, text: str | None, source: int, kind: int, doc: str | None) -> dict[str, object]:
    return {
        "name": name,
        "value": text,
        "read_only": False,
        "config_source": source,
        "is_sensitive": False,
        "synonyms": (),
        "config_type": kind,
        "documentation": doc,
    }


def _result(resource: Any, code: ErrorCode, message: str | None, **fields: object) -> dict[str, object]:
    return {
        "error_code": code,
        "error_message": message,
        "resource_type": resource.resource_type,
        "resource_name": resource.resource_name,
        **fields,
    }


# --- The broker's settings as DescribeConfigs reports them: also under Kafka's names, and in Kafka's units and types.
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
