"""Checks whether the object store can provide `tierd.acks.durability=bucket`. `TopicDefaults` checks the settings."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from tierd.base.errors import TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.manager import PartitionManager

_PROBE_TIMEOUT_S = 10.0


async def probe_conditional_writes(partitions: PartitionManager, tier: RemoteTier) -> bool:
    """Return whether the store has them. If not, the setting is refused from now on. Raise TierdError."""
    if await tier.has_conditional_writes():
        return True
    partitions.defaults = replace(partitions.defaults, has_conditional_writes=False)
    return False


async def try_probe(partitions: PartitionManager, tier: RemoteTier | None) -> None:
    """Probe the store if it responds. Otherwise `BucketCommitter` does so before it acknowledges anything."""
    if tier is not None:
        with suppress(TierdError, TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                await probe_conditional_writes(partitions, tier)
