"""Lists the topics that the daemon does not archive, for `status`, `why` and the log. Event loop thread only."""

from collections.abc import Sequence

from tierd.broker.broker import Broker
from tierd.config.modes import mode_of
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.watch.model.excluded_topics import ExcludedTopic, check_internal, check_patterns, check_settings


async def list_excluded_topics(broker: Broker, tierer: TiererClient | None) -> Sequence[ExcludedTopic] | None:
    """Return the excluded topics by name. None if they are unknown, or if the daemon archives nothing at all."""
    if tierer is None or not mode_of(broker.settings).writes_bucket:
        return None
    if mode_of(broker.settings).owns_logs:
        return find_excluded_topics(broker)
    return await tierer.query(m.GetExcludedTopics())


def find_excluded_topics(broker: Broker) -> list[ExcludedTopic]:
    """Return the excluded topics of own or mirror mode by name."""
    found = {
        topic.name: check_internal(topic.name) or check_settings(topic.name, topic.settings)
        for topic in broker.partitions.topics()
    }
    if broker.source is not None:
        mirror = broker.settings.mirror
        for name in {*found, *broker.source.progress.source_topics}:
            found[name] = check_patterns(name, mirror.include, mirror.exclude, "mirror") or found.get(name)
    return sorted(filter(None, found.values()), key=lambda excluded: excluded.topic)
