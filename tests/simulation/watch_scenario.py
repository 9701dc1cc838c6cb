"""Watch mode: one tierd runs next to each broker of a modelled Kafka cluster, sometimes after imports."""

import re
import shutil
from functools import partial
from pathlib import Path

from simulation import kafka_hosts, readers
from simulation.bucket import MAX_DELAY_S, REQUEST_TIMEOUT_MS
from simulation.checker import Checker
from simulation.cluster_hosts import ClusterHosts
from simulation.kafka.cluster import Removal
from simulation.kafka.workload import Workload
from simulation.kernel import Violation, kernel
from simulation.key_erasing import WatchKeyEraser
from simulation.operations import Operations
from simulation.programs import Node, command
from simulation.promise_monitor import PromiseMonitor
from simulation.reports import Reports
from simulation.source_audit import SourceAudit, has_cause
from simulation.watch_displaced import DisplacedChecker
from simulation.watch_ledger import WatchLedger, qualify, read_values
from simulation.watch_progress import require_watch_progress
from simulation.watch_uploads import require_stable_uploads

_ERASE_ATTEMPTS = 3
_EXIT_USAGE = 2
_TOPIC_END_ROUNDS = 5


class Watcher(Node):
    """The tierd on a broker's host."""

    def __init__(self, broker, root, bucket, settings):
        super().__init__(f"w{broker.id}", root, bucket, settings)
        self.broker, self.data = broker, broker.files.path
        self.pins = self.data.with_name(f"{self.data.name}.tierd-pins")
        self.sole_values = set()
        """The confirmed records that were pinned when the broker lost its disk, unless the pins were lost too."""

    def start(self):
        super().start("--mode", "watch", "--bootstrap", f"127.0.0.1:{self.broker.id}")

    def read_stable_pins(self):
        """Return the values in the pins that the cluster has confirmed. A line counts only for a log of its size."""
        return [
            value
            for path in sorted(self.pins.glob("*/*/stable"))
            for line in path.read_text().splitlines()
            if (log := path.with_name(f"{int(line.split()[0]):020}.log")).exists()
            and log.stat().st_size == int(line.split()[2])
            for _, value in read_values(log.read_bytes())
        ]

    def read_confirmed_prefixes(self):
        """Return the values that the cluster has confirmed in the other pins."""
        return [
            value
            for path in sorted(self.pins.glob("*/*/confirmed"))
            for base, stop in re.findall(r"(?m)^(\d+) (\d+) ", path.read_text())
            if (log := path.with_name(f"{int(base):020}.log")).exists()
            for offset, value in read_values(log.read_bytes())
            if offset < int(stop)
        ]

    def list_stranded(self):
        """Return the offsets of the stranded pins that `status` reports, by plain topic name, and their values."""
        stranded, values = Reports(), set()
        for row in (row for row in self.command("status")[1]["failures"] if row["pin_folder"] is not None):
            offsets = range(*row["offsets"])
            stranded.add(row["topic"].partition(".")[0], row["partition"], offsets.start, offsets.stop, "stranded")
            logs = sorted(Path(row["pin_folder"]).glob("*.log"))
            values.update(value for log in logs for offset, value in read_values(log.read_bytes()) if offset in offsets)
        return stranded, values


class Scenario(ClusterHosts):
    def __init__(self, rng, root, brokers=None):
        super().__init__(rng, root, brokers)
        self.ledger = WatchLedger(self.cluster, self.bucket)
        PromiseMonitor(self.ledger, self.bucket)
        require_stable_uploads(self.cluster)
        self.checker = Checker(self.ledger, self.bucket, qualify)
        self.displaced = DisplacedChecker(self.ledger, self.bucket)
        self.key_eraser = WatchKeyEraser(self)
        settings = self.choose_settings()
        self.workload = Workload(self.cluster, rng, lambda text: kernel.record("kafka", text), self._pause_kafka)
        self.create_topics(settings, 'topics."*"')
        self.nodes = [Watcher(broker, root, self.bucket, settings) for broker in self.cluster.brokers.values()]
        self.workload.before_disk_loss = self._record_sole_values
        self._slow_kafka_rate = rng.choice([0, 0.02])
        kafka_hosts.connect(self.cluster, self._delay_kafka_request, has_inotify=rng.random() < 0.8)

    def choose_settings(self):
        rng = self.rng
        return {
            **self.choose_index_settings(),
            "watch.pin": rng.choice(["links", "links", "links", "descriptors"]),
            "watch.rescan.interval.ms": rng.choice([5_000, 10_000]),
            "watch.deleted.topics.retention": rng.choice(["true", "false"]),
            "log.retention.check.interval.ms": rng.choice([4_000, 10_000]),
            "remote.head.interval.ms": rng.choice([1_000, 10_000]),
            "remote.refresh.interval.ms": rng.choice([4_000, 10_000]),
            "defaults.tierd.archive.max.age.ms": rng.choice([3_000, 3_600_000]),
            "defaults.tierd.delete.delay.ms": rng.choice([0, 5_000, 3_600_000]),
        }

    def run(self):
        rng = self.rng
        operations = Operations(self)
        self.prefill()
        for _ in range(rng.choice([0, 0, 0, 1, 3])):
            self.start_faults()
            for _ in range(rng.randint(5, 30)):
                self._step_kafka()
            self.import_logs(rng.choice(self.nodes))
            self.suspend_faults()
        self.begin_archiving(self._start_nodes)
        events = [event for event in EVENTS if rng.random() < 0.6] or EVENTS
        actors = [self.repeat(rng.choice([0.2, 0.4]), self._step_kafka), self.repeat(40, self.read)]
        actors += [self.repeat(rng.choice([8, 30]), self.operate, node) for node in self.nodes]
        actors += [*operations.start(self.repeat), *self.key_eraser.start()]
        for event in rng.choices(events, k=rng.randint(3, 9)):
            kernel.sleep(rng.choice([1, 3, 10, 15]) * rng.random())
            kernel.count(f"watch: {event.__name__}")
            event(self, rng.choice(self.nodes))
            if rng.random() < 0.1:
                self.checker.check_snapshot()
                self.displaced.check()
        kernel.sleep(rng.uniform(0, 10))
        self._settle(actors)
        self._converge()
        operations.finish()
        self.check_progress()
        self.key_eraser.finish(None)

    def _start_nodes(self):
        for node in self.nodes:
            node.start()

    # --- operators and readers ---------------------------------------------------------------------------------------
    def copy(self, node):
        """Run `copy --roll --wait`. Its success covers the partitions that the broker has led all along."""
        led = [
            (partition, partition.state.epoch, partition.leader.high_watermark, partition.leader.last_stable)
            for partition in self.cluster.partitions
            if partition.state.leader == node.broker.id and node.broker.is_connected
        ]
        code, result = node.command("copy", "--roll", "--wait", "--timeout", "30s")
        for partition, epoch, stop, stable_to in led if code == 0 else ():
            if partition.state.epoch == epoch and not partition.topic.is_deleted:
                self.ledger.report_log(partition, stop, stable_to, f"`tierd copy` on {node.name}")
        return code, result

    def operate(self, node):
        if self.rng.random() < 0.9:
            self.copy(node)
        else:
            node.command("sweep")

    def read(self):
        node = self.rng.choice(self.nodes)
        if node.is_ready and self.rng.random() < 0.4:
            self.consume_live(node)
        else:
            self.checker.check_reader(self.rng)

    def consume_live(self, node):
        live = {partition.topic.name: partition.number + 1 for partition in self.cluster.partitions}
        return self.checker.check(lambda: self._fetch(node, live), is_current=False)

    def _fetch(self, node, topics):
        """A daemon serves one topic under its plain name, so its id is taken from each record."""

        def rename(name, value):
            entry = self.ledger.entries.get(value)
            return entry.topic if entry and entry.topic.startswith(name) else name

        reading = readers.fetch(node, topics)
        self.ledger.follow_cluster()  # a node that stays up archives what Kafka is asked to write while another is down
        return reading.rename(rename)

    # --- events ------------------------------------------------------------------------------------------------------
    def import_logs(self, node):
        """Import a broker's directory, which is often stopped for that. The import may be killed at any time."""
        self.ledger.note_first_starts()
        rng, broker = self.rng, node.broker
        if all(other.is_connected for other in self.cluster.brokers.values()) and rng.random() < 0.6:
            self.workload.disconnect(broker, "stopped")
            self.ledger.follow_cluster()
        where = "--from", node.data, "--remote", self.bucket.url, "--state", self.root / "import"
        settings = "--set", f"remote.request.timeout.ms={REQUEST_TIMEOUT_MS}"
        timeout_s = rng.choice([rng.uniform(0, 1), 120, 120])
        process = command("import", "import", *where, *settings, timeout_s=timeout_s, usage_errors=True)
        kernel.record("import", f"from broker {broker.id}: exit {process.exit_code} {process.err[-300:]}")
        self.cluster.reconnect(broker)

    def fail_over(self, node):
        self.workload.demoted.append(node.broker)

    def restart(self, node):
        node.stop() if self.rng.random() < 0.4 else node.crash()
        kernel.sleep(self.rng.choice([0, 3]))
        node.start()

    def take_down(self, node):
        """Stop for long enough that Kafka deletes or compacts segments that were never pinned."""
        for other in (nodes := self.rng.choice([[node], self.nodes, self.nodes])):
            kernel.record(other.name, "is down")
            other.crash()
        self.change_kafka_unseen(self.rng.uniform(5, 30))
        for other in nodes:
            other.start()

    def lose_bucket(self, _):
        """Only the pins keep what Kafka removes meanwhile."""
        kernel.record("", "no node can reach the bucket")
        self.bucket.unreachable.update(node.name for node in self.nodes)
        self.change_kafka_unseen(self.rng.uniform(5, 30))
        self.bucket.unreachable.clear()

    def lose_state(self, node):
        node.crash()
        pattern = self.rng.choice(["*", "catalog.sqlite*", "copies.sqlite*", None])
        kernel.record(node.name, "loses its pins" if pattern is None else f"loses state/{pattern}")
        if pattern is None:
            node.sole_values.clear()
        for path in node.pins.glob("*") if pattern is None else node.state.glob(pattern):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.restart(node)

    def lose_disk(self, node):
        """The broker's replicas come back empty, while tierd runs or not, and with or without its pins."""
        if not node.broker.is_connected:
            return
        is_stopped, loses_pins = self.rng.choice([(False, False), (True, False), (True, True)])
        kernel.record("kafka", f"broker {node.broker.id} loses its disk")
        if is_stopped:
            node.crash()
        if loses_pins:
            node.sole_values.clear()
            shutil.rmtree(node.pins, ignore_errors=True)
        self.workload.emptied.append(node.broker)
        if is_stopped:
            kernel.sleep(self.rng.choice([1, 5]))
            node.start()

    def _record_sole_values(self, broker):
        (node,) = (node for node in self.nodes if node.broker is broker)
        if node.settings["watch.pin"] == "links":
            node.sole_values.update(node.read_stable_pins(), node.read_confirmed_prefixes())

    def erase(self, node):
        """The operator repeats a failed erasure, which may have erased offsets that it has not reported."""
        name = self.rng.choice(self.cluster.topics).name
        for _ in range(_ERASE_ATTEMPTS):
            if not node.is_ready or self.erase_once(node, name) is not None:
                return
            kernel.sleep(2)

    def erase_once(self, node, name, *limit):
        """Return the result's rows of the topics with this name, or None if the outcome is unknown."""
        ledger = self.ledger
        ledger.erasing.append(name)
        indexes = self.bucket.keys(".keys")
        listed = set() if limit else self.displaced.list_archived(name)
        written = list(ledger.entries.values())
        deleted = {history for history, topic in ledger.sources.items() if topic.is_deleted}
        code, result = node.command("erase", name, *limit, "--yes", timeout_s=30)
        if code == _EXIT_USAGE:  # tierd does not know the topic
            ledger.erasing.remove(name)
            return []
        if code != 0:
            return None
        ledger.erasing = [other for other in ledger.erasing if other != name]
        self.displaced.record_erasure(name, result["partitions"], listed, written)
        rows = [row for row in result["partitions"] if row["topic"] == name]
        for row in rows:
            self.checker.check_index_erased(indexes, row)
            history = qualify(name, row["topic_id"])
            ledger.record_erasure(history, row["partition"], row["erased_to"])
            if history in deleted and not limit:  # the request also covers the records that no node has seen
                ledger.deleted_topics.add(history)
        return rows

    # --- after the faults --------------------------------------------------------------------------------------------
    def _settle(self, actors):
        self._slow_kafka_rate = 0
        self.stop_faults(actors)
        self.workload.settle()
        self.ledger.follow_cluster()
        kernel.spawn(self._keep_checkpointing)
        kernel.sleep(MAX_DELAY_S)
        for node in self.nodes:
            self.require_ready(node)

    def require_ready(self, node):
        if not node.is_running:
            node.start()
        if not node.wait_until_ready():
            raise Violation(f"3: {node.name} does not start: {node.daemon.err}")

    def _await_topic_ends(self):
        """The last offsets of a deleted topic are pending for as long as the manual lets other nodes upload them."""
        settings = self.nodes[0].settings
        exchange_ms = settings["remote.head.interval.ms"] + settings["remote.refresh.interval.ms"]
        self.bucket.drain()
        kernel.skip(_TOPIC_END_ROUNDS * exchange_ms / 1000)
        kernel.sleep(settings["watch.rescan.interval.ms"] / 1000)

    def _upload_everything(self):
        """A node fills only the gaps that its last bucket scan has shown, so this takes several rounds."""
        failures, clean_rounds = [], 0
        for _ in range(8):
            before = self.bucket.keys(".log")
            results = {node: self.copy(node) for node in self.nodes}
            failures = [
                (node.name, result)
                for node, (code, result) in results.items()
                if code != 0 and not _has_only_reported_offsets(result)
            ]
            clean_rounds = 0 if failures or self.bucket.keys(".log") != before else clean_rounds + 1
            if clean_rounds == 2:
                return
            kernel.sleep(self.nodes[0].settings["remote.refresh.interval.ms"] / 1000 + 1)
        raise Violation(f"3: the uploads do not come to an end: {failures}")

    def audit_archive(self):
        """Check that everything gets archived or reported. Return the `Contents`, and the values of stranded pins."""
        ledger = self.ledger
        self._upload_everything()
        for name in sorted(set(ledger.erasing)):
            if self.erase_once(self.nodes[0], name) is None:
                raise Violation(f"3: the erasure of {name} does not complete: {self.nodes[0].last_output}")
        if any(topic.is_deleted for topic in self.cluster.topics):
            self._await_topic_ends()
        ledger.is_settled = True
        ledger.follow_cluster()
        ledger.follow_heads()
        for partition in self.cluster.partitions:
            ledger.report_log(partition, partition.leader.end, partition.leader.end, "the end of the faults")
        stranded = [node.list_stranded() for node in self.nodes]
        for node, (_, values) in zip(self.nodes, stranded, strict=True):
            confirmed = (ledger.entries.get(value) for value in node.read_stable_pins() if value not in values)
            ledger.report_archived(filter(None, confirmed), f"a pin on {node.name}")
        contents = self.checker.check_contents()  # superseded segments are still in the bucket
        SourceAudit(ledger, contents, [one for ranges, _ in stranded for one in ranges]).check()
        return contents, {value for _, values in stranded for value in values}

    def _converge(self):
        """Check that everything is archived, and that the archive outlasts the cleanup of leftovers."""
        self.audit_archive()
        self.pass_day()
        kernel.sleep(12)
        for other in self.nodes:
            other.command("sweep")
        kernel.sleep(10)
        contents = self.checker.check_agreement(self.fetch_from_archive, is_expected=partial(has_cause, self.ledger))
        self._check_consumer(self.rng.choice(self.nodes), contents.missing)
        self.check_displaced()

    def check_progress(self):
        """Stranded pins reach the archive when the operator vouches for them."""
        stranded = {value for node in self.nodes for value in node.list_stranded()[1]}
        require_watch_progress(self, self.cluster)
        compacted = {entry.value for entry, item in self.ledger.items.items() if Removal.COMPACTION in item.removed_by}
        self.displaced.check_kept(stranded - compacted, "was in a pin that the operator vouched for")

    def check_displaced(self):
        self.displaced.check({qualify(topic.name, topic.id) for topic in self.cluster.topics if not topic.is_deleted})
        items = [(partition, item) for partition in self.cluster.partitions for item in partition.written]
        self.displaced.check_reused(
            [item.record.value for at, item in items if at.is_current(item) and not item.removed_by]
        )
        truncated = {item.record.value for at, item in items if not at.is_current(item)}
        truncated -= {item.record.value for _, item in items if Removal.COMPACTION in item.removed_by}
        if pinned := truncated & {value for other in self.nodes for value in other.sole_values}:
            reported = {value for other in self.nodes for value in other.list_stranded()[1]}
            self.displaced.check_kept(pinned - reported, "was in a confirmed pin when Kafka lost its replica")

    def _check_consumer(self, node, gaps):
        """A node serves Kafka's files where it can, so compacted topics may lack archived records."""
        topics = [topic for topic in self.cluster.topics if not (topic.is_deleted or topic.is_compacted)]
        histories = {topic.name: qualify(topic.name, topic.id) for topic in topics}

        def consume():
            reading = readers.fetch(node, {topic.name: len(topic.partitions) for topic in topics})
            reading.topics = set(histories.values())
            return reading.rename(lambda name, _: histories[name])

        for _ in ("now", "after the node's next scan of the bucket, which shows it that a gap has expired"):
            missing = self.checker.check(consume).missing
            if not (unexplained := [one for one in missing if not gaps.concerns(one.topic, one.partition)]):
                return
            kernel.sleep(node.settings["remote.refresh.interval.ms"] / 1000 + 1)
        raise Violation(f"3: a consumer of {node.name} does not get {unexplained[0]}")


def _has_only_reported_offsets(result):
    """Whether `copy` has failed only because of gaps, stranded pins, or offsets in Kafka's remote tier."""
    if result is None or result["outcome"] != "pinned":
        return False
    offsets = [failure["offsets"] for failure in result["failures"] if failure["operation"] == "archive"]
    are_lost = [row["reason"] == "lost" for row in result["left"]]
    return bool(offsets or are_lost) and all(offsets) and all(are_lost)


EVENTS = (
    *[Scenario.restart] * 2,
    *[Scenario.take_down] * 3,
    *[Scenario.freeze] * 2,
    *[Scenario.disconnect] * 2,
    *[Scenario.lose_bucket] * 2,
    Scenario.add_partition,
    Scenario.delete_topic,
    Scenario.lose_state,
    Scenario.lose_disk,
    Scenario.kill_tierer,
    Scenario.pass_day,
    Scenario.erase,
)
"""Each seed uses a random part of these."""


def run(rng, root):
    Scenario(rng, root).run()
