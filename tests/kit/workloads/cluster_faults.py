"""Random faults in a Kafka cluster, its tierds and their bucket while clients write. All recover after each fault."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses.daemon_ops import until
from kit.servers.watch_fleet import Fleet
from kit.workloads.cluster_clients import offsets
from kit.workloads.cluster_workload import KEPT_MS, WAIT_S, ClusterWorkload
from kit.workloads.quiet_topic import QuietTopic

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
    quiet: QuietTopic = field(init=False)
    """Kafka never rolls its segment."""
    unclean: QuietTopic = field(init=False)
    """The only topic that loses acknowledged records. A single replica may acknowledge them."""
    deleted: list[QuietTopic] = field(default_factory=list)
    discarded: int = 0
    """The number of archived records that unclean elections have discarded."""

    def __post_init__(self) -> None:
        self.quiet = QuietTopic(self.fleet, "quiet")
        self.quiet.write(3)
        self.unclean = QuietTopic(self.fleet, "unclean", min_insync_replicas=1, internal_segment_bytes=50_000)

    def inject_random(self) -> None:
        long_faults = self.bucket_outage, self.tierd_outage, self.delete_topic, *2 * [self.elect_unclean]
        self._one_of(*self._short_faults, *long_faults)
        if self.rng.random() < 0.5:
            self.quiet.write(self.rng.randint(1, 3))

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

    def elect_unclean(self) -> None:
        """Let a lone leader commit records and its tierd archive them. Then kill it and elect the stale replica."""
        kafka, topic, rng = self.fleet.kafka, self.unclean, self.rng
        leader, stale = rng.sample(list(kafka.nodes), 2)
        lost, new = rng.choice((3, 30, 150)), rng.choice((0, 2, 30, 200))
        is_delayed = rng.random() < 0.5  # so that one upload can have both surviving and discarded records
        print(f"  broker {stale} replaces {leader}: {lost=} {new=} {is_delayed=}", flush=True)
        kafka.reassign(topic.name, 0, [leader, stale])
        kafka.move_leader(topic.name, 0, leader)
        with self._without_bucket() if is_delayed else nullcontext():
            topic.write(rng.randint(1, 40))
            kafka.nodes[stale].stop()
            topic.write(lost)
        topic.wait_until_archived()
        topic.wait_until_served()  # the tierds now have the records in their caches
        kafka.nodes[leader].kill()
        kafka.nodes[stale].start()
        assert kafka.elect_unclean(topic.name, 0).leader == stale
        del topic.sent[-lost:]
        self.discarded += lost
        topic.write(new)
        topic.wait_until_archived()
        self._restart_broker(leader)
        topic.wait_until_served()

    def delete_topic(self) -> None:
        """Delete a topic while the bucket is unreachable, so that only the pins of its active segment remain."""
        kafka, topic = self.fleet.kafka, QuietTopic(self.fleet, f"deleted-{len(self.deleted)}")
        with self._without_bucket():
            topic.write(self.rng.randint(1, 100))
            topic.wait_until_confirmed(self._node())
            kafka.delete(topic.name)
            until(
                "Kafka has deleted it",
                lambda: not any(path for node in kafka.nodes.values() for path in node.data.glob(f"{topic.name}-0*")),
                timeout_s=WAIT_S,
            )
        self.deleted.append(topic)

    @property
    def _short_faults(self) -> tuple[Callable[[], None], ...]:
        return self.move_leader, self.reassign_replica, self.kill_broker, self.stop_broker, self.kill_tierd

    def _one_of(self, *faults: Callable[[], None]) -> None:
        fault = self.rng.choice(faults)
        print(f"{time.strftime('%X')} {self.clients.ledger.count} records: {fault.__name__}", flush=True)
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
        topics = [*self.clients.ids, self.quiet.name, self.unclean.name, "__transaction_state"]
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
