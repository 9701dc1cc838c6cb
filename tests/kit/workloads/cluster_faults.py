"""Random faults in a Kafka cluster, its tierds and their bucket while clients write. All recover after each fault."""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses.daemon_ops import until
from kit.servers.watch_fleet import Fleet
from kit.workloads.cluster_clients import offsets
from kit.workloads.cluster_workload import KEPT_MS, WAIT_S, ClusterWorkload

_RECORDS_PER_STEP = 600
"""Enough records for each partition to roll a segment."""
_SHORT_RETENTION_MS = 10_000
"""The retention that makes Kafka delete old segments. The live consumer must not lag by more than this."""
_SKEWS_S = (0, 200, -200, 7_200, -7_200)


@dataclass
class ClusterFaults:
    fleet: Fleet
    clients: ClusterWorkload
    s3_link: TcpProxy
    """The proxy between the tierds and their bucket."""
    rng: random.Random
    injected: Counter[str] = field(default_factory=Counter)

    def inject_random(self) -> None:
        self._one_of(*self._short_faults, self.bucket_outage, self.tierd_outage)

    def move_leader(self) -> None:
        self.fleet.kafka.move_leader(*self.rng.choice(self.clients.parts), self._node())

    def reassign_replica(self) -> None:
        """Remove a broker's replica, add it again without the segments that Kafka has deleted, and make it the
        leader."""
        kafka, part, node = self.fleet.kafka, self.rng.choice(self.clients.parts), self._node()
        kafka.reassign(*part, [other for other in kafka.nodes if other != node])
        self.clients.wait_for_records(_RECORDS_PER_STEP)
        kafka.reassign(*part, list(kafka.nodes))
        kafka.move_leader(*part, node)

    def kill_broker(self) -> None:
        node = self._node()
        self.fleet.kafka.nodes[node].kill()
        self._restart_broker(node)

    def stop_broker(self) -> None:
        node = self._node()
        self.fleet.kafka.nodes[node].stop()
        self._restart_broker(node)

    def kill_tierd(self) -> None:
        with self._without_tierd(self._node()):
            self.clients.wait_for_records(_RECORDS_PER_STEP)

    def tierd_outage(self) -> None:
        """Stop a leader's tierd for longer than Kafka's retention, so that only the followers' tierds have the data."""
        with self._without_tierd(self._leader()):
            self._outlast_retention()

    def bucket_outage(self) -> None:
        """Cut off the bucket for longer than Kafka's retention, with further faults before it returns."""
        with self._without_bucket():
            self._outlast_retention()
            for _ in range(self.rng.randrange(3)):
                self._one_of(*self._short_faults)

    def tierd_and_bucket_outage(self) -> None:
        with self._without_bucket():
            self.tierd_outage()

    @property
    def _short_faults(self) -> tuple[Callable[[], None], ...]:
        return self.move_leader, self.reassign_replica, self.kill_broker, self.stop_broker, self.kill_tierd

    def _one_of(self, *faults: Callable[[], None]) -> None:
        fault = self.rng.choice(faults)
        print(f"{self.clients.ledger.count} records: {fault.__name__}", flush=True)
        fault()
        self.injected[fault.__name__.replace("_", " ")] += 1
        self.clients.wait_for_records(self.rng.randrange(2 * _RECORDS_PER_STEP))

    def _node(self) -> int:
        return self.rng.choice(list(self.fleet.tierds))

    def _leader(self) -> int:
        topic, number = self.rng.choice(self.clients.parts)
        return self.fleet.kafka.partitions(topic)[number].leader

    def _restart_broker(self, node: int) -> None:
        kafka = self.fleet.kafka
        self.clients.wait_for_records(_RECORDS_PER_STEP)
        kafka.nodes[node].start()
        topics = [*self.clients.ids, "__transaction_state"]
        until("all replicas are in sync", lambda: all(map(kafka.is_fully_replicated, topics)), timeout_s=WAIT_S)

    @contextmanager
    def _without_tierd(self, node: int) -> Iterator[None]:
        """Kill a tierd for the duration of the block, and restart it with a random clock skew."""
        tierd = self.fleet.tierds[node]
        tierd.kill()
        yield
        tierd.env["CLOCK_SKEW_S"] = str(self.rng.choice(_SKEWS_S))
        tierd.start()

    @contextmanager
    def _without_bucket(self) -> Iterator[None]:
        self.s3_link.cut()
        yield
        self.s3_link.restore()

    def _outlast_retention(self) -> None:
        """Wait until every broker has deleted the segments that exist now."""
        kafka = self.fleet.kafka
        ends = {part: end for part, (_, end) in offsets(kafka.bootstrap, self.clients.parts).items()}

        def forgotten() -> bool:
            return all(
                int(path.name[:20]) > end
                for (topic, number), end in ends.items()
                for node in kafka.nodes.values()
                for path in (node.data / f"{topic}-{number}").glob("*.log*")
            )

        self.clients.wait_until_consumed(ends)
        for topic in self.clients.ids:
            kafka.alter(topic, retention_ms=_SHORT_RETENTION_MS)
        until("Kafka has deleted it", forgotten, timeout_s=WAIT_S)
        for topic in self.clients.ids:
            kafka.alter(topic, retention_ms=KEPT_MS)
