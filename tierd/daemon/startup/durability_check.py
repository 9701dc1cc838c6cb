"""Refuses a startup that cannot provide `tierd.acks.durability=bucket`, for reasons that the settings do not show."""

from dataclasses import replace

from tierd.base.errors import StartRefused
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.bucket_support import try_probe
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.config.model import Settings
from tierd.daemon.registry_state import last_epoch
from tierd.remote.status.views import ClaimState


def check_stored_topics(registry: Registry, settings: Settings) -> None:
    """Raise StartRefused if the daemon's settings conflict with the durability of an existing topic.

    Only a running daemon can change a topic. So one that is restored or lacks a suitable bucket rejects writes instead.
    """
    if settings.remote.url is None or last_epoch(registry) is None:
        return
    defaults = replace(settings.topic_defaults, has_conditional_writes=True)
    for row in registry.topics():
        conflict = defaults.find_durability_conflict(defaults.resolve(row.name, row.config, adopted=row.adopted))
        if conflict is not None:
            raise StartRefused(f"topic {row.name}: {conflict}; start with such settings, and change the topic first")


async def check_store(partitions: PartitionManager, tier: RemoteTier) -> None:
    """Raise StartRefused if the daemon's settings ask for that durability, and the server ignores conditions."""
    configured = map(partitions.defaults.resolve, ("", *partitions.defaults.topics))
    settings = next((settings for settings in configured if settings.waits_for_bucket), None)
    if settings is not None and tier.claim.state is ClaimState.HELD:
        await try_probe(partitions, tier)
        if (conflict := partitions.defaults.find_durability_conflict(settings)) is not None:
            raise StartRefused(conflict)
