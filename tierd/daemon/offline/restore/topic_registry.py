"""Adds restored topics to the registry, so that tierd can start on the restored directory."""

from pathlib import Path

from tierd.broker.partitions.registry import INHERITED, Registry, TopicRow
from tierd.broker.topics.replication import accept_cluster_factors
from tierd.tools.restore.journal import RestoreJournal
from tierd.tools.restore.plan import RestorePlan
from tierd.tools.restore.topic_settings import SettingsPlan


def register_topics(
    path: Path, plan: RestorePlan, settings: SettingsPlan, journal: RestoreJournal, groups: TopicRow | None
) -> None:
    """Add the ids and settings of the restored topics to the registry, with `__consumer_offsets` (*groups*) if given.

    A bucket that tierd did not write has no topic settings. Its topics are marked as adopted, so that nothing expires
    until an operator configures retention.
    """
    registry = Registry.open(path)
    try:
        registered = {row.name for row in registry.topics()}
        for topic in (planned.topic for planned in plan.topics if planned.topic.name not in registered):
            registry.add(
                TopicRow(
                    id=journal.new_id(topic.topic_id),
                    name=topic.name,
                    partitions=len(topic.partitions),
                    created_ms=topic.created_ms,
                    config=dict(settings.topics[topic.name].applied),
                    adopted=not plan.is_written_by_tierd,
                )
            )
        if groups is not None and groups.name not in registered:
            registry.add(groups)
        if any(topic.source is not None for topic in settings.topics.values()):
            accept_cluster_factors(registry)
        registry.put(INHERITED, "restore")
    finally:
        registry.close()
