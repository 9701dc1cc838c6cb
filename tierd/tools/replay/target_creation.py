"""Creates the topics of `tierd replay`, without the settings that the target cluster refuses. Blocking."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from confluent_kafka import KafkaError

from tierd.base.errors import StartRefused, TierdError
from tierd.tools.replay.target_cluster import REFUSED_SETTINGS, TargetCluster
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_replicas import choose_replicas
from tierd.tools.replay.target_settings import MIN_ISR, REFUSED, ArchivedSettings, SettingsSearch
from tierd.tools.restore.topic_settings import SkipKind

_BROKER_NAMES = {
    "cleanup.policy": "log.cleanup.policy",
    "max.message.bytes": "message.max.bytes",
    "retention.bytes": "log.retention.bytes",
    **{
        f"message.timestamp.{name}": f"log.message.timestamp.{name}"
        for name in ("type", "before.max.ms", "after.max.ms")
    },
}
_RETENTION_UNITS_MS = {"log.retention.hours": 3_600_000, "log.retention.minutes": 60_000, "log.retention.ms": 1}
"""The last one that is set applies."""


def plan_topics(
    cluster: TargetCluster, wanted: Mapping[str, tuple[int, ArchivedSettings]], replicas: int | None = None
) -> dict[str, TargetTopic | TierdError]:
    """Return the topics that `create_topics` would create with these partition counts and settings.

    *replicas* overrides the archived replication factors. The result is an error for a topic that the cluster refuses
    whatever its settings. Raises TargetError.

    Kafka charges validated partitions to the client's quota. So the settings are tried with one partition, and only the
    largest topic is validated at its full size, unless the cluster refuses either.
    """
    broker = cluster.broker_settings() if wanted else {}
    shrunk = {name: (1, archived) for name, (_, archived) in wanted.items()}
    planned = _search_factors(cluster, broker, shrunk, replicas)
    accepted = {
        name: replace(topic, partitions=wanted[name][0])
        for name, topic in planned.items()
        if isinstance(topic, TargetTopic)
    }
    largest = max(accepted.values(), key=lambda topic: topic.partitions, default=None)
    if largest is not None and largest.partitions > 1 and cluster.create_topics([largest], validate_only=True):
        accepted = {}
    undecided = {name: item for name, item in wanted.items() if name not in accepted and item != shrunk[name]}
    return planned | accepted | _search_factors(cluster, broker, undecided, replicas)


def _search_factors(
    cluster: TargetCluster,
    broker: Mapping[str, str],
    wanted: Mapping[str, tuple[int, ArchivedSettings]],
    replicas: int | None,
) -> dict[str, TargetTopic | TierdError]:
    factors = {
        name: replicas or choose_replicas(archived.replicas, _default_replicas(broker), len(cluster.broker_ids))
        for name, (_, archived) in wanted.items()
    }
    planned = _search_settings(cluster, broker, wanted, factors)
    if replicas is None:  # a managed cluster may accept only its own factor
        refused = {name: wanted[name] for name in wanted if factors[name] and isinstance(planned[name], TierdError)}
        planned |= _search_settings(cluster, broker, refused, dict.fromkeys(refused))
    return planned


def _search_settings(
    cluster: TargetCluster,
    broker: Mapping[str, str],
    wanted: Mapping[str, tuple[int, ArchivedSettings]],
    factors: Mapping[str, int | None],
) -> dict[str, TargetTopic | TierdError]:
    defaults = _topic_defaults(broker)
    planned, searches = dict[str, TargetTopic](), dict[str, SettingsSearch[str]]()
    for name, (partitions, archived) in wanted.items():
        settings, refused = dict(archived.requested), {}
        replicas = factors[name] or _default_replicas(broker)
        if int(settings.get(MIN_ISR, 1)) > (replicas or 1):
            del settings[MIN_ISR]
            reason = f"the replication factor is {replicas or 'not readable'}"
            refused[MIN_ISR] = reason, SkipKind.OTHER
        planned[name] = TargetTopic(name, None, partitions, {}, {}, refused, replicas, factors[name])
        searches[name] = SettingsSearch(settings)
    refusals: dict[str, TierdError] = {}
    while pending := {name: search for name, search in searches.items() if not (search.is_done or name in refusals)}:
        candidates = [replace(planned[name], requested=search.candidate) for name, search in pending.items()]
        errors = cluster.create_topics(candidates, validate_only=True)
        for name, search in pending.items():
            search.record(cluster.format_error(errors[name]) if name in errors else None)
            is_final = name in errors and errors[name].code() not in REFUSED_SETTINGS
            if is_final or (search.is_done and search.accepted is None):
                refusals[name] = _explain_refusal(cluster, name, errors[name])
    for name, search in searches.items():
        by_cluster = {key: (f"{REFUSED}: {error}", SkipKind.REFUSED) for key, error in search.refused.items()}
        refused = {**planned[name].refused, **by_cluster}
        settings = defaults | (search.accepted or {})
        planned[name] = replace(planned[name], settings=settings, requested=search.accepted, refused=refused)
    return planned | refusals


def create_topics(cluster: TargetCluster, planned: Iterable[TargetTopic]) -> dict[str, TargetTopic]:
    """Create the results of `plan_topics`, and describe them. Raises StartRefused and TargetError."""
    topics = {topic.name: topic for topic in planned}
    for name, error in cluster.create_topics(list(topics.values()), validate_only=False).items():
        raise _explain_refusal(cluster, name, error)
    created = cluster.find_topics(topics, are_new=True)
    return {name: replace(created[name], refused=topic.refused) for name, topic in topics.items()}


def _explain_refusal(cluster: TargetCluster, name: str, error: KafkaError) -> TierdError:
    failure = cluster.explain(f"create topic {name}", error)
    return StartRefused(f"{failure}; create the topic yourself") if error.code() in REFUSED_SETTINGS else failure


def _default_replicas(broker: Mapping[str, str]) -> int | None:
    text = broker.get("default.replication.factor")
    return int(text) if text else None


def _topic_defaults(broker: Mapping[str, str]) -> dict[str, str]:
    """Return the broker's defaults of the topic settings that decide whether records are kept."""
    defaults = {name: broker[other] for name, other in _BROKER_NAMES.items() if other in broker}
    for name, unit_ms in _RETENTION_UNITS_MS.items():
        if name in broker:
            defaults["retention.ms"] = str(max(-1, int(broker[name]) * unit_ms))
    return defaults
