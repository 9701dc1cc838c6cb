"""Checks with another broker that the watched broker's replicas are in sync, and lead if they seem to.

A broker that is cut off from its cluster keeps listing itself as in sync, whether it leads or follows. Event loop only.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.model.replicas import Placement, Replica

_MAX_DELAY_MS = 10_000
"""How much longer than the interval of the checks a confirmation is valid."""


@dataclass(slots=True)
class InSyncCheck:
    poller: ClusterPoller
    interval_ms: int
    _confirmed_ms: dict[PartitionId, int] = field(default_factory=dict)
    """The monotonic time of each confirmation. It stays when the cluster no longer lists the partition."""

    def is_confirmed(self, part: PartitionId) -> bool:
        confirmed_ms = self._confirmed_ms.get(part)
        oldest_ms = self.poller.clock.monotonic_ms() - self.interval_ms - _MAX_DELAY_MS
        return confirmed_ms is not None and confirmed_ms >= oldest_ms

    async def run_once(self) -> None:
        """Call this after each refresh of the metadata. Calls must not overlap."""
        poller = self.poller
        started_ms = poller.clock.monotonic_ms()
        replicas = list(filter(self._is_replicated, poller.broker.replicas.values()))
        if not replicas:
            return
        placements = await self._fetch_placements({replica.name.topic for replica in replicas})
        if placements is None:
            self._confirmed_ms.clear()
            return
        times_ms = {part: time_ms for part, time_ms in self._confirmed_ms.items() if self.is_confirmed(part)}
        joined = []
        for replica in replicas:
            placement = placements.get(replica.name.topic, {}).get(replica.id.partition)
            if placement is None or placement.leader is None:  # a deletion begins by removing either
                continue
            is_replaced = poller.broker.leads(replica) and placement.leader != poller.broker.node
            if is_replaced or poller.broker.node not in placement.in_sync:
                times_ms.pop(replica.id, None)
            elif replica.id in times_ms:
                times_ms[replica.id] = started_ms
            else:
                joined.append(replica)
        self._confirmed_ms = times_ms
        if joined:
            existing = await poller.run_in_thread(partial(_list_existing, joined))
            self._confirmed_ms |= dict.fromkeys(existing, started_ms)

    def _is_replicated(self, replica: Replica) -> bool:
        placement = self.poller.broker.get_placement(replica)
        return placement is not None and bool(placement.in_sync - {self.poller.broker.node})

    async def _fetch_placements(self, topics: set[str]) -> Mapping[str, Mapping[int, Placement]] | None:
        """Return another broker's view, or None. That needs no request if the last metadata came from one."""
        poller = self.poller
        if poller.error is not None:
            return None
        if poller.cluster.responder not in (None, poller.broker.node):
            return {name: topic.partitions for name, topic in poller.broker.topics.items()}
        return await poller.run_in_thread(partial(poller.cluster.fetch_peer_placements, poller.broker.node, topics))


def _list_existing(replicas: Iterable[Replica]) -> list[PartitionId]:
    """Metadata has only names, so it says nothing of a replica whose topic has been replaced. Blocking."""
    existing = []
    for replica in replicas:
        with suppress(CorruptFile, OSError):
            if replica.is_same_topic():
                existing.append(replica.id)
    return existing
