"""Mirror mode: one tierd fetches from a modelled Kafka cluster. In some seeds it is promoted at the end."""

import shutil
from contextlib import suppress

from simulation import kafka_client, kafka_hosts, readers
from simulation.bucket import MAX_DELAY_S
from simulation.checker import Checker
from simulation.cluster_hosts import ClusterHosts
from simulation.data_disk import DataDisk
from simulation.kafka.formats import Batch, Record
from simulation.kafka.workload import Workload
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry
from simulation.mirror_ledger import MirrorLedger
from simulation.programs import Node
from simulation.reports import copy_everything
from simulation.source_client import Network, connect_source, list_history_ids
from simulation.watch_ledger import qualify, read_values

_MIRROR = "--mode", "mirror", "--bootstrap", "127.0.0.1:9092"
_EXIT_REFUSED = 4
_MAX_OPEN_TRANSACTIONS = 3


class Mirror(Node):
    """The mirror's host, and the records that it has had on its disk since that last lost data."""

    def __init__(self, root, bucket, settings, ledger):
        super().__init__("m", root, bucket, settings)
        self.disk = DataDisk(self.data)
        self.ledger = ledger
        self.held = set()
        self.needs_recovery = False

    def start_mirror(self):
        """A recovery that was not completed is repeated on an empty disk."""
        if self.needs_recovery:
            self.crash()
            shutil.rmtree(self.data.parent, ignore_errors=True)
        self.start(*_MIRROR, *(["--recover", "--take-over"] if self.needs_recovery else []))

    def observe(self):
        """Record what `tierd status` and the data directory show. Return the status, or None."""
        daemon, (_, status) = self.daemon, self.command("status")
        if not (status and status["running"] and self.daemon is daemon and self.is_ready):
            return None
        self.needs_recovery = False
        for row in status["partitions"]:
            if not row["topic"].startswith("__"):
                entries = self._read_partition(row, self.ledger.add_history(row["topic"], row["topic_id"]))
                self.held.update(entries)
                copied = [entry for entry in entries if entry.offset < (row["copied_to"] or 0)]
                self.ledger.report_archived(copied, "`tierd status`")
        return status

    def _read_partition(self, row, history):
        directory, values = self.data / f"{row['topic']}-{row['partition']}", []
        with suppress(FileNotFoundError):
            if row["topic_id"] in (directory / "partition.metadata").read_text():
                values = [one for path in sorted(directory.glob("*.log")) for one in read_values(path.read_bytes())]
        return self.ledger.find_entries(history, row["partition"], values, directory.name)


class Scenario(ClusterHosts):
    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.ledger = MirrorLedger(self.cluster, self.bucket, list_history_ids)
        self.checker = Checker(self.ledger, self.bucket, self.ledger.add_history)
        settings = {
            **self.choose_index_settings(),
            "mirror.refresh.interval.ms": rng.choice([2_000, 10_000]),
            "log.retention.check.interval.ms": rng.choice([2_000, 10_000]),
            "remote.head.interval.ms": rng.choice([1_000, 10_000]),
            "defaults.segment.index.bytes": 4096,
            "defaults.internal.segment.bytes": rng.choice([300, 1000]),
            "defaults.local.retention.ms": rng.choice([1, 10_000, 3_600_000]),
            "defaults.tierd.archive.max.age.ms": rng.choice([3_000, 3_000, 3_600_000]),
            "tierd.disk.reserve.bytes": rng.choice([0, 2**20]),
        }
        for name in rng.choice([["events"], ["table"]] * 2 + [["events", "table"]]):
            self.cluster.create_topic(name, rng.choice([1, 1, 1, 2]), is_compacted=name == "table")
        self.workload = Workload(self.cluster, rng, lambda text: kernel.record("kafka", text))
        self.mirror = Mirror(root, self.bucket, settings, self.ledger)
        self.nodes = [self.mirror]
        self.network = Network.choose(rng, self.cluster)
        connect_source(self.cluster, self.network, rng)
        kafka_hosts.connect(self.cluster, self._delay_kafka_request, has_inotify=False)

    def run(self):
        rng, mirror = self.rng, self.mirror
        self.ledger.follow_cluster()
        for _ in range(rng.choice([0, 0, 40])):
            self._step_kafka()
        mirror.start_mirror()
        mirror.wait_until_ready()
        self.start_faults()
        actors = [self.repeat(rng.choice([0.2, 0.4]), self._step_kafka), self.repeat(40, self.read)]
        actors += [self.repeat(2, self.supervise), self.repeat(3, Mirror.observe, mirror)]
        actors.append(self.repeat(rng.choice([5, 20]), self.operate, mirror))
        for event in self.choose_events():
            kernel.sleep(rng.choice([1, 3, 10, 15]) * rng.random())
            event(self, mirror)
            if rng.random() < 0.1:
                self.check_archive()
        kernel.sleep(rng.uniform(0, 10))
        self.settle(actors)
        self.promote() if rng.random() < 0.25 else self.converge()

    def choose_events(self):
        return self.choose_among(EVENTS)

    def choose_among(self, all_events):
        events = [event for event in all_events if self.rng.random() < 0.6] or all_events
        return self.rng.choices(events, k=self.rng.randint(3, 9))

    # --- operators and readers ---------------------------------------------------------------------------------------
    def supervise(self):
        node = self.mirror
        if not node.is_running and not node.is_down:
            node.start_mirror()

    def copy(self, node):
        """Run `copy --roll --wait`. Its success covers what a `read_committed` consumer could read at its start."""
        ends = [
            (partition, partition.state.epoch, partition.leader.last_stable, partition.leader.self_contained_end)
            for partition in self.cluster.partitions
        ]
        is_current = not (self.network.reaches_isolated and self._has_isolated_broker())
        code, result = copy_everything(node, "30s")
        if code == 0 and is_current and node.observe():
            for partition, epoch, stop, stable_to in ends:
                if partition.state.epoch == epoch and not partition.topic.is_deleted:
                    self.ledger.report_log(partition, stop, stable_to, "`tierd copy`")
        return code, result

    def _has_isolated_broker(self):
        """Such a broker cannot know of newer topics and leaders."""
        return any(broker.is_isolated for broker in self.cluster.brokers.values())

    def resolve_truncations(self, node):
        """Run the commands that the status names."""
        status = node.observe()
        for problem in status["problems"] if status else ():
            if "`tierd refetch" in problem["detail"]:
                name = problem["where"].rpartition("-")[0]
                history = qualify(name, next(row["topic_id"] for row in status["partitions"] if row["topic"] == name))
                topic = self.ledger.sources[history]
                is_rewound = any(partition.is_rewound for partition in topic.partitions)
                if not (is_rewound or (topic.is_compacted and "removed the marker" in problem["detail"])):
                    raise Violation(f"6: without an unclean election, the mirror reports: {problem}")
                self.ledger.abandoned.add(history)
                node.command("refetch", name, timeout_s=30)
                return

    def operate(self, node):
        self.resolve_truncations(node)
        self.rng.choice([self.copy] * 8 + [lambda _: node.command("evict"), lambda _: node.command("sweep")])(node)

    def read(self):
        if self.mirror.is_ready and self.rng.random() < 0.4:
            self.checker.check(self._fetch_from_mirror, is_current=False)
        else:
            self.checker.check_reader(self.rng)

    def check_archive(self):
        self.ledger.follow_heads()
        return self.checker.check_snapshot()

    def _fetch_from_mirror(self):
        """The mirror serves a topic under its plain name, so the source's topic is taken from each record."""
        live = {partition.topic.name: partition.number + 1 for partition in self.cluster.partitions}
        reading = readers.fetch(self.mirror, live)
        records, reading.records = reading.records, {}
        for (name, partition, offset), value in records.items():
            topic = self.ledger.find_source(value)
            reading.add(qualify(name, topic and topic.id), partition, offset, value)
        return reading

    def _fetch_from_archive(self):
        node, topics = self.start_archive()
        reading = readers.fetch(
            node, {row["name"]: one["partition"] + 1 for row in topics for one in row["partitions"]}
        )
        histories = {row["name"]: qualify(row["name"], row["topic_id"]) for row in topics}
        reading.records = {(histories[name], *place): value for (name, *place), value in reading.records.items()}
        return reading

    # --- events ------------------------------------------------------------------------------------------------------
    def fail_over(self, _):
        self.workload.demoted.append(self.rng.choice(list(self.cluster.brokers.values())))

    def restart(self, node):
        node.stop() if self.rng.random() < 0.4 else node.crash()

    def take_down(self, node):
        """Stop for long enough that the source deletes or compacts records that were not fetched."""
        kernel.record(node.name, "is down")
        node.is_down = True
        node.crash()
        kernel.sleep(self.rng.uniform(5, 30))
        node.is_down = False

    def cut_power(self, node):
        kernel.record(node.name, "loses power")
        node.crash()
        node.held.clear()
        node.disk.cut_power(self.rng)

    def lose_disk(self, node):
        kernel.record(node.name, "loses its disk")
        node.crash()
        node.held.clear()
        node.needs_recovery = True
        self.ledger.report_disk_loss()

    def fill_disk(self, node):
        duration_s, node.disk.free_bytes = self.rng.uniform(1, 20), self.rng.choice([0, self.rng.randrange(2_000)])
        kernel.record(node.name, f"has {node.disk.free_bytes} bytes free for {duration_s:.1f} s")
        kernel.call_later(duration_s, lambda: setattr(node.disk, "free_bytes", None))

    def lose_source(self, node):
        duration_s, self.network.is_down = self.rng.uniform(1, 20), True
        kernel.record(node.name, f"cannot reach the source for {duration_s:.1f} s")
        kernel.call_later(duration_s, lambda: setattr(self.network, "is_down", False))

    def add_partition(self, _):
        if len((topic := self.rng.choice(self.cluster.partitions).topic).partitions) < 3:
            kernel.record("kafka", f"{topic.name} gets another partition")
            self.cluster.add_partitions(topic, 1)

    def create_or_delete_topic(self, _):
        name = self.rng.choice(["events", "table", "extra"])
        live = {partition.topic.name: partition.topic for partition in self.cluster.partitions}
        if name not in live:
            topic = self.cluster.create_topic(name, 1, is_compacted=name == "table")
            kernel.record("kafka", f"{name} is created with id {topic.id}")
        elif len(live) > 1:
            self.cluster.delete_topic(live[name])
            kernel.record("kafka", f"{name} is deleted")

    # --- after the faults --------------------------------------------------------------------------------------------
    def settle(self, actors):
        node = self.mirror
        self.network.slow_rate = self.network.failure_rate = 0
        self.stop_faults(actors)
        kernel.sleep(MAX_DELAY_S + 3)
        self.supervise()
        if not node.wait_until_ready() or not node.observe():
            raise Violation(f"3: the mirror does not start: {node.daemon.err}")

    def _upload_everything(self):
        for _ in range(12):
            self.resolve_truncations(self.mirror)
            code, result = self.copy(self.mirror)
            if code == 0:
                return
            kernel.sleep(5)
        raise Violation(f"3: the mirror does not archive everything: {result} {self.mirror.observe()['problems']}")

    def _check_final_archive(self):
        """Check that nothing fetched is lost, and that the archive outlasts the cleanup of leftovers."""
        node, ledger = self.mirror, self.ledger
        self.pass_day()
        kernel.sleep(12)
        node.command("sweep")
        node.command("evict")
        kernel.sleep(12)
        ledger.report_archived(node.held, "the mirror's disk")
        ledger.check_gaps(self.check_archive()[1])
        self.checker.check_agreement(self._fetch_from_archive, is_expected=lambda error: "marker" not in error)

    def converge(self):
        """The source ends its transactions, and the mirror catches up."""
        self.workload.settle()
        self.ledger.follow_cluster()
        self.ledger.follow_heads()
        kernel.spawn(self._keep_checkpointing)
        settled_ms = kernel.now_ms
        self._upload_everything()
        points = {
            (qualify(point["topic"], point["topic_id"]), number): point["time_ms"]
            for point in self.ledger.list_recovery_points()
            for number in point["partitions"]
        }
        self.ledger.follow_heads()
        for partition in self.cluster.partitions:
            history = self.ledger.find_latest_history(partition.topic)
            self.ledger.report_log(partition, partition.leader.end, partition.leader.end, "the end of the faults")
            self.ledger.report_stable(history)
            # If the source's log ends with compacted offsets, only its next batch brings the archive to that end.
            leader = partition.leader
            has_last_batch = leader.log_start == leader.end or any(leader.read(leader.end - 1))
            if has_last_batch and points.get((history, partition.number), 0) < settled_ms:
                raise Violation(f"3: after `tierd copy`, {history}-{partition.number} has no recent recovery point")
        self._check_final_archive()

    def promote(self):
        """The source is lost with its open transactions, and the mirror takes writes."""
        node, self.network.is_down = self.mirror, True
        kernel.sleep(1)
        ends = [row for row in node.observe()["partitions"] if not row["topic"].startswith("__")]
        self.restart(node)
        node.start()
        if node.wait_until_ready() or node.daemon.exit_code != _EXIT_REFUSED:
            raise Violation(f"6: own mode does not refuse a mirror's directory: {node.daemon.err}")
        node.start("--promote")
        if not node.wait_until_ready():
            raise Violation(f"3: the mirror cannot be promoted: {node.daemon.err}")
        self.ledger.abandoned.update(self.ledger.sources)
        for entry in self.ledger.entries.values():
            if self.ledger.sources[entry.topic].is_compacted and not entry.archived_by:
                entry.removed_by = "compaction after the promotion"
        kernel.sleep(2)
        kept = {row["topic_id"] for row in node.observe()["partitions"]}
        written = [self._write_after_promotion(row) for row in ends if row["topic_id"] in kept]
        code, result = copy_everything(node, "60s")
        if code != 0:
            raise Violation(f"3: the promoted mirror does not archive everything: {result}")
        self.ledger.report_archived(written, "`tierd copy` after the promotion")
        self._check_final_archive()

    def _write_after_promotion(self, row):
        """The record must follow the mirrored ones and the markers of the open transactions, and must be readable."""
        history, partition, now_ms = qualify(row["topic"], row["topic_id"]), row["partition"], kernel.now_ms
        value = b"promoted%d" % partition
        entry = self.ledger.add(Entry(history, partition, value, self.ledger.identify(history, value), now_ms))
        batch = Batch(
            base=0, stop=1, leader_epoch=0, records=(Record(0, now_ms, value, value),), max_timestamp_ms=now_ms
        )
        entry.offset, entry.is_stable = kafka_client.produce(self.mirror, row["topic"], partition, batch), True
        if not 0 <= entry.offset - row["log_end"] <= _MAX_OPEN_TRANSACTIONS:
            raise Violation(f"2: {entry} does not continue the mirror's log, which ended at {row['log_end']}")
        return entry


EVENTS = (
    *[Scenario.restart] * 2,
    *[Scenario.take_down] * 3,
    *[Scenario.cut_power] * 2,
    Scenario.lose_disk,
    Scenario.fill_disk,
    Scenario.lose_source,
    Scenario.freeze,
    Scenario.disconnect,
    Scenario.kill_tierer,
    Scenario.pass_day,
    Scenario.add_partition,
    Scenario.create_or_delete_topic,
)
"""Each seed uses a random part of these."""


def run(rng, root):
    Scenario(rng, root).run()
