"""One table of events in Kafka, run against a mirror and against watch mode (`source_rules.py`)."""

import math
from functools import partial

from simulation import mirror_routine_scenario, readers, watch_routine_scenario
from simulation.kernel import kernel

_MODES = {"mirror": mirror_routine_scenario.Scenario, "watch": watch_routine_scenario.Scenario}
_OUTAGE_S = 300
_LEADER_WAIT_S = 350
"""If a follower's node records a deletion first, the leader's node has this long to record the end."""
_TOPIC = "subject"


class Case:
    def __init__(self, scenario):
        self._scenario = scenario
        self.cluster = scenario.cluster

    def start(self):
        self._scenario.start_nodes()
        self.wait(40)

    def stop(self):
        self.upload()
        for node in self._scenario.nodes:
            node.stop()

    def upload(self):
        for node in self._scenario.nodes:
            node.command("copy", "--wait", "--roll")

    def wait(self, duration_s):
        for _ in range(duration_s // 5):
            self._scenario.checkpoint()
            kernel.sleep(5)

    def create(self, **options):
        """Return the partition of a new topic with one record."""
        (partition,) = self.cluster.create_topic(_TOPIC, 1, **options).partitions
        self.produce(partition, b"a")
        return partition

    def produce(self, partition, key, **options):
        """Append a record, which ends its segment."""
        self.cluster.produce(partition, [key], **options)
        self._scenario.replicate()
        for replica in partition.replicas.values():
            replica.roll(replica.end)

    def clean(self, partition):
        for broker in self.cluster.brokers:
            self.cluster.clean(partition, broker, segment_bytes=2**30)

    def elect(self, partition):
        self.cluster.elect(partition, min(partition.state.in_sync - {partition.state.leader}))
        self._scenario.replicate()

    def expire(self, partition):
        for broker in self.cluster.brokers:
            self.cluster.apply_retention(partition, broker, partition.leader.end)
        self.produce(partition, b"b")

    def list_reports(self):
        """Return the kind, start and stop of each gap and unverified range that a read reports."""
        reading = readers.read(self._scenario.bucket, [_TOPIC], include_deleted=True)
        missing = {("gap", found.start, found.stop) for found in reading.missing}
        return missing | {(found.kind, found.start, found.stop) for found in reading.unverified}


def _delete_key_in_an_outage(case, delete_retention_ms):
    case.cluster.delete_retention_ms = delete_retention_ms
    partition = case.create(is_compacted=True)
    case.start()
    case.stop()
    case.produce(partition, b"b")
    case.produce(partition, b"a", is_tombstone=True)
    case.produce(partition, b"b")
    for _ in range(2):
        case.clean(partition)
        case.wait(_OUTAGE_S // 2)
    case.start()


def keeps_a_tombstone_through_an_outage(case):
    _delete_key_in_an_outage(case, 86_400_000)


def removes_a_tombstone_in_an_outage(case):
    _delete_key_in_an_outage(case, 120_000)


def _elect_and_compact(case, partition, elections):
    for _ in range(elections):
        case.produce(partition, b"b")
        case.elect(partition)
    case.produce(partition, b"b")
    case.produce(partition, b"c")
    case.clean(partition)


def elects_and_compacts_before_the_first_start(case):
    _elect_and_compact(case, case.create(is_compacted=True), 3)
    case.start()


def elects_once_and_compacts_in_an_outage(case):
    case.cluster.delete_retention_ms = 86_400_000
    partition = case.create(is_compacted=True)
    case.start()
    case.stop()
    _elect_and_compact(case, partition, 1)
    case.wait(_OUTAGE_S)
    case.start()


def deletes_an_idle_topic(case):
    case.start()
    partition = case.create()
    case.wait(30)
    case.cluster.delete_topic(partition.topic)


def deletes_a_topic_in_an_outage(case):
    partition = case.create()
    case.start()
    case.stop()
    case.produce(partition, b"b")
    case.cluster.delete_topic(partition.topic)
    case.wait(_OUTAGE_S)
    case.start()
    case.wait(_LEADER_WAIT_S)


def expires_records_before_the_first_start(case):
    case.expire(case.create())
    case.start()


def expires_a_new_topic_in_an_outage(case):
    case.start()
    case.stop()
    case.expire(case.create())
    case.wait(_OUTAGE_S)
    case.start()


EXPECTED = {
    keeps_a_tombstone_through_an_outage: set(),
    removes_a_tombstone_in_an_outage: {("tombstones", 1, 4)},
    elects_and_compacts_before_the_first_start: set(),
    elects_once_and_compacts_in_an_outage: set(),
    deletes_an_idle_topic: set(),
    deletes_a_topic_in_an_outage: {("unknown end", 1, math.inf)},
    expires_records_before_the_first_start: set(),
    expires_a_new_topic_in_an_outage: {("gap", 0, 1)},
}
WATCH_DIFFERENCES = {
    # A node sees in the files where the last removed offset was. A mirror decides before it has fetched that far.
    removes_a_tombstone_in_an_outage: {("tombstones", 1, 3)},
}


def _run(mode, event, rng, root):
    case = Case(_MODES[mode](rng, root))
    event(case)
    case.wait(180)
    case.upload()
    expected = WATCH_DIFFERENCES.get(event, EXPECTED[event]) if mode == "watch" else EXPECTED[event]
    assert case.list_reports() == expected, case.list_reports()


CASES = {f"{mode}_source_{event.__name__}": partial(_run, mode, event) for mode in _MODES for event in EXPECTED}
