"""Merges the descriptions of one topic in the registry, the catalog and the bucket, any of which may be outdated."""

from dataclasses import replace

from tierd.archive.catalog.topic_state import TopicState
from tierd.config.setting_revisions import Config, RevisedConfig
from tierd.config.topic_changes import find_risks
from tierd.config.topic_definitions import TopicConfigError
from tierd.config.topic_precedence import TopicDefaults


def merge_topic(
    local: TopicState, other: TopicState, defaults: TopicDefaults, *, is_other_later: bool = False
) -> TopicState:
    """Return *local* with the settings of *other* that are newer or, if their order is unknown, keep more records.

    *is_other_later* means that *other* comes from a run that the registry does not know.
    """
    if local.deleted_ms is not None or other.deleted_ms is not None:
        return local
    if local.adopted and local.created_ms != other.created_ms:
        return _merge_readopted(local, other)

    def keeps_more(first: Config, second: Config) -> bool:
        try:
            old, new = (defaults.resolve(local.topic, one, adopted=bool(local.adopted)) for one in (first, second))
        except TopicConfigError, KeyError, ValueError:  # settings of a later release
            return False
        stops_tiering = old.remote_storage_enable and not new.remote_storage_enable
        return stops_tiering or any(find_risks(old, new))

    return local.with_settings(local.settings.merge(other.settings, keeps_more, is_other_later=is_other_later))


def _merge_readopted(local: TopicState, earlier: TopicState) -> TopicState:
    """Merge a topic that the broker has adopted from its directories only because the registry was lost or old.

    The broker registers such a topic without settings, and with the current time as its creation time. The difference
    lasts until the registry has stored the result, so it survives restarts without the bucket. Clients have set any
    settings of *local* since the adoption, so those take precedence.
    """
    adopted = earlier.adopted is not False
    settings = RevisedConfig({**earlier.config, **local.config}, {**earlier.revisions, **local.revisions})
    return replace(
        local.with_settings(settings),
        created_ms=earlier.created_ms,
        adopted=adopted,
        # Further partitions of a topic from Kafka may belong to other brokers.
        partitions=local.partitions if adopted else max(local.partitions, earlier.partitions),
    )
