"""A topic that gets records only on request, and whose archive is compared with Kafka's log byte for byte."""

from functools import partial
from pathlib import Path

from kit.checkers.compressed_objects import decompress_log
from kit.clients import traffic
from kit.clients.topic_writer import read_to_end
from kit.harnesses.daemon_ops import until
from kit.servers.watch_fleet import Fleet
from kit.workloads.cluster_workload import WAIT_S
from tierd.base.ids import PartitionId
from tierd.watch.pins.pin_directory import CONFIRMED

_RECORD_BYTES = 500


class QuietTopic:
    """It has one partition, of which Kafka's retention deletes nothing."""

    def __init__(self, fleet: Fleet, name: str, **config: object) -> None:
        self._fleet, self.name = fleet, name
        self.part = PartitionId(fleet.kafka.create(name, retention_ms=-1, **config), 0)
        self.sent: list[traffic.Message] = []
        """The acknowledged records that no election has discarded."""
        self.log = b""
        """The leader's log after the last `write`."""
        self._writes = 0

    def write(self, count: int) -> None:
        """Append records that differ from all earlier ones, including discarded ones at the same offsets."""
        self._writes += 1
        kafka, start = self._fleet.kafka, len(self.sent)
        more = list(traffic.stream(f"{self.name}-{self._writes}", start, start + count, _RECORD_BYTES))
        traffic.produce_confluent(kafka.bootstrap, self.name, more, log_level=0, **{"batch.size": 2_000})
        self.sent += more
        self.log = self.read_log(kafka.nodes[self.leader].data)

    @property
    def leader(self) -> int:
        return self._fleet.kafka.partitions(self.name)[0].leader

    def read_log(self, log_dir: Path) -> bytes:
        return b"".join(path.read_bytes() for path in sorted(log_dir.glob(f"{self.name}-0/*.log")))

    def is_archived(self) -> bool:
        """Return whether the bucket has exactly the batches of `log`."""
        fleet = self._fleet
        if fleet.copied_to({self.name: self.part.topic_id}, (self.name, 0)) != len(self.sent):
            return False
        objects = (fleet.remote_bucket.bucket.store.get(segment.log_key) for segment in fleet.segments(self.part))
        return b"".join(map(decompress_log, objects)) == self.log

    def wait_until_archived(self) -> None:
        until(f"the archive of {self.name} equals Kafka's log", self.is_archived, timeout_s=WAIT_S)

    def is_served_by(self, address: str) -> bool:
        found = [(offset, key, value) for _, offset, _, key, value in read_to_end(address, self.name)]
        return found == [(message.offset, message.key, message.value) for message in self.sent]

    def wait_until_served(self) -> None:
        """Wait until every tierd serves exactly `sent`. One without a replica must first scan the bucket."""
        for node, tierd in self._fleet.tierds.items():
            until(f"tierd {node} serves {self.name}", partial(self.is_served_by, tierd.address), timeout_s=WAIT_S)

    def wait_until_confirmed(self, node: int) -> None:
        """Wait until the node's tierd has confirmed all records of the first segment in its pin."""
        pins = self._fleet.kafka.nodes[node].data.with_suffix(".tierd-pins") / self.name
        until(
            f"tierd {node} has confirmed {self.name}",
            lambda: any(path.read_text().startswith(f"0 {len(self.sent)} ") for path in pins.glob(f"*/{CONFIRMED}")),
            timeout_s=WAIT_S,
        )
