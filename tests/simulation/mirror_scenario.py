"""Mirror mode: tierd fetches from a modelled Kafka cluster. A second host may replace it, and it is often promoted."""

import shutil
from contextlib import contextmanager, suppress

from simulation import kafka_hosts, readers
from simulation.bucket import MAX_DELAY_S
from simulation.checker import Checker
from simulation.cluster_hosts import ClusterHosts
from simulation.data_disk import DataDisk
from simulation.kafka.cluster import Removal
from simulation.kafka.workload import Workload
from simulation.kernel import Violation, kernel
from simulation.key_erasing import MirrorKeyEraser
from simulation.mirror_ledger import MirrorLedger
from simulation.operations import Operations
from simulation.programs import Node
from simulation.progress import accept_losses, require_progress
from simulation.promise_monitor import PromiseMonitor
from simulation.promotion import Promotion
from simulation.reports import Reports, copy_everything
from simulation.source_audit import SourceAudit, has_cause
from simulation.source_client import Network, connect_source, list_history_ids
from simulation.wal import checks
from simulation.watch_ledger import qualify, read_values

_MIRROR = "--mode", "mirror", "--bootstrap", "127.0.0.1:9092"


class Mirror(Node):
    """A mirror's host, and the records that it has had on its disk since that last lost data."""

    def __init__(self, name, root, bucket, settings, ledger):
        super().__init__(name, root, bucket, settings)
        self.disk = DataDisk(self.data)
        self.ledger = ledger
        self.held = set()
        self.needs_recovery = False

    def start_mirror(self):
        """A recovery that was not completed is repeated on an empty disk."""
        if self.needs_recovery:
            self.wipe()
        self.start(*_MIRROR, *(["--recover", "--take-over"] if self.needs_recovery else []))

    def wipe(self):
        self.crash()
        self.held.clear()
        shutil.rmtree(self.data.parent, ignore_errors=True)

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
                self.ledger.report_archived(copied if status["claim"] == "held" else (), "`tierd status`")
        return status

    def list_quarantined(self):
        """Return what a rolled-back host has fetched into a history that had ended. Its `set-aside` keeps that."""
        copies = (self.state / "set-aside").glob("*/*.log*")
        kept = {found for path in copies for found in checks.read_intact(path.read_bytes())}
        ended = (entry for entry in self.held if entry.topic in self.ledger.abandoned)
        return {entry for entry in ended if (entry.offset, entry.value.partition(b"@")[0]) in kept}

    def _read_partition(self, row, history):
        directory, values = self.data / f"{row['topic']}-{row['partition']}", []
        with suppress(FileNotFoundError):
            if row["topic_id"] in (directory / "partition.metadata").read_text():
                values = [one for path in sorted(directory.glob("*.log")) for one in read_values(path.read_bytes())]
        return self.ledger.find_entries(history, row["partition"], values, directory.name)


class Scenario(ClusterHosts):
    host_names = "mn"
    workload_class = Workload

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.ledger = MirrorLedger(self.cluster, self.bucket, list_history_ids)
        self.checker = Checker(self.ledger, self.bucket, self.ledger.add_history)
        PromiseMonitor(self.ledger, self.bucket)
        self.key_eraser = MirrorKeyEraser(self)
        settings = {
            **self.choose_index_settings(),
            "mirror.refresh.interval.ms": rng.choice([2_000, 10_000, 60_000, 60_000]),
            "log.retention.check.interval.ms": rng.choice([2_000, 10_000]),
            "remote.head.interval.ms": rng.choice([1_000, 10_000]),
            "defaults.segment.index.bytes": 4096,
            "defaults.index.interval.bytes": rng.choice([1, 150, 4096]),
            "defaults.internal.segment.bytes": rng.choice([300, 1000]),
            "defaults.local.retention.ms": rng.choice([1, 10_000, 3_600_000]),
            "defaults.tierd.archive.max.age.ms": rng.choice([3_000, 3_000, 3_600_000]),
            "defaults.tierd.delete.delay.ms": rng.choice([0, 5_000, 3_600_000]),
            "tierd.disk.reserve.bytes": rng.choice([0, 2**20]),
        }
        self.workload = self.workload_class(self.cluster, rng, lambda text: kernel.record("kafka", text))
        self.create_topics(settings, "defaults")
        if (total_ms := settings.get("defaults.retention.ms")) is not None:
            settings["defaults.local.retention.ms"] = min(total_ms, settings["defaults.local.retention.ms"])
        self.nodes = [Mirror(name, root, self.bucket, settings, self.ledger) for name in self.host_names]
        self.mirror = self.nodes[0]
        """The host that the operator has started last."""
        self._was_replaced = False
        self._is_quiet = False
        self.network = Network.choose(rng, self.cluster)
        connect_source(self.cluster, self.network, rng)
        kafka_hosts.connect(self.cluster, self._delay_kafka_request, has_inotify=False)

    def run(self):
        rng = self.rng
        operations = Operations(self)
        self.prefill()
        self.begin_archiving(self._start_first_mirror)
        actors = [self.repeat(rng.choice([0.2, 0.4]), self._step_kafka), self.repeat(40, self.read)]
        actors += [self.repeat(2, self.supervise), *operations.start(self.repeat), *self.key_eraser.start()]
        for node in self.nodes:
            actors += [self.repeat(3, self.observe, node), self.repeat(rng.choice([5, 20]), self.operate, node)]
        for event in self.choose_events():
            kernel.sleep(rng.choice([1, 3, 10, 15]) * rng.random())
            kernel.count(f"mirror: {event.__name__}")
            event(self, self.mirror)
            if rng.random() < 0.1:
                self.check_archive()
        kernel.sleep(rng.uniform(0, 10))
        self.settle(actors)
        if rng.random() < 0.15:
            self._promote_with(operations)
            return
        self.converge()
        operations.finish()
        if rng.random() < 0.2:
            self._resume_source()
            self._promote_with(operations)
            return
        self._resume_source()
        self.workload.settle()
        kernel.sleep(15)  # the age of a record counts from its fetch
        require_progress(self, self.mirror, follow_remedies=self._follow_remedies)

    def _follow_remedies(self, node, status):
        """The resumed source may have had an unclean election."""
        accept_losses(node, status)
        self.resolve_truncations(node)

    def _promote_with(self, operations):
        with operations.checking_promotion(self.mirror):
            self.promote()
        operations.finish(self.mirror)

    def _start_first_mirror(self):
        self.mirror.start_mirror()
        self.mirror.wait_until_ready()

    def choose_events(self):
        return self.choose_among(EVENTS)

    def choose_among(self, all_events):
        events = [event for event in all_events if self.rng.random() < 0.6] or all_events
        return self.rng.choices(events, k=self.rng.randint(3, 8))

    # --- operators and readers ---------------------------------------------------------------------------------------
    def supervise(self):
        node = self.mirror
        if not node.is_running and not node.is_down:
            node.start_mirror()

    def observe(self, node):
        """A late claim of a replaced mirror can fence its successor, which then takes over again."""
        status = node.observe()
        if status and status["claim"] == "lost" and node is self.mirror and self._was_replaced:
            self.lose_disk(node)
        return status

    def copy(self, node, timeout="30s"):
        """Run `copy --roll --wait`. Its success covers what a `read_committed` consumer could read at its start."""
        ends = [
            (partition, partition.state.epoch, partition.leader.last_stable, partition.leader.self_contained_end)
            for partition in self.cluster.partitions
        ]
        code, result = copy_everything(node, timeout)
        if code == 0 and node.observe() and node is self.mirror:
            for partition, epoch, stop, stable_to in ends:
                if partition.state.epoch == epoch and not partition.topic.is_deleted:
                    self.ledger.report_log(partition, stop, stable_to, "`tierd copy`")
        return code, result

    def resolve_truncations(self, node):
        """Fetch a topic again if one of its partitions has stopped, or waits for a marker that Kafka has lost."""
        status = node.observe()
        for problem in status["problems"] if status else ():
            lacks_marker = problem["kind"] == "not fetched" and problem["offsets"] is not None
            if problem["kind"] != "stopped" and not lacks_marker:
                continue
            row = next(row for row in status["partitions"] if row["topic"] == problem["topic"])
            history = qualify(row["topic"], row["topic_id"])
            partition = self.ledger.sources[history].partitions[problem["partition"]]
            compacted = (item for item in partition.written if Removal.COMPACTION in item.removed_by)
            may_lack_marker = any(not item.is_committed for item in compacted)
            if not (partition.is_rewound or may_lack_marker):
                raise Violation(f"6: without an unclean election, the mirror reports: {problem}")
            self.ledger.abandoned.add(history)
            node.command("refetch", row["topic"], timeout_s=30)
            return

    def operate(self, node):
        if self._is_quiet:
            return
        if node is self.mirror:
            self.resolve_truncations(node)
        self.rng.choice([self.copy] * 8 + [lambda _: node.command("evict"), lambda _: node.command("sweep")])(node)

    def read(self):
        if self.mirror.is_ready and self.rng.random() < 0.4:
            self.checker.check(self._fetch_from_mirror, is_current=False)
        else:
            self.checker.check_reader(self.rng)

    def check_archive(self):
        self.ledger.follow_heads()
        return self.checker.check_contents()

    def _fetch_from_mirror(self):
        """The mirror serves a topic under its plain name, so the source's topic is taken from each record."""
        live = {partition.topic.name: partition.number + 1 for partition in self.cluster.partitions}

        def rename(name, value):
            topic = value and self.ledger.find_source(value)
            return qualify(name, topic and topic.id)

        return readers.fetch(self.mirror, live).rename(rename)

    def _fetch_all(self):
        """Consume the topics that the mirror has. None of them may be replaced meanwhile."""
        rows = [row for row in self.mirror.observe()["partitions"] if not row["topic"].startswith("__")]
        histories = {row["topic"]: qualify(row["topic"], row["topic_id"]) for row in rows}
        reading = readers.fetch(self.mirror, {row["topic"]: row["partition"] + 1 for row in rows})
        reading.topics = set(histories.values())
        return reading.rename(lambda name, _: histories[name])

    # --- events ------------------------------------------------------------------------------------------------------
    def fail_over(self, node):
        if len(self.nodes) > 1 and self.rng.random() < 0.25:
            self.replace_mirror(node)
        else:
            self.workload.demoted.append(self.rng.choice(list(self.cluster.brokers.values())))

    def replace_mirror(self, node):
        """A second mirror takes the bucket over, while the first one keeps running."""
        if node is self.mirror and not node.needs_recovery and not self.is_stopping:
            kernel.count("second mirror")
            self._was_replaced = True
            (self.mirror,) = (other for other in self.nodes if other is not node)
            self.lose_disk(self.mirror)
            self.supervise()

    def restart(self, node):
        node.stop() if self.rng.random() < 0.4 else node.crash()

    def take_down(self, node):
        """Stop for long enough that the source deletes or compacts records that were not fetched."""
        kernel.record(node.name, "is down")
        node.is_down = True
        node.crash()
        self.change_kafka_unseen(self.rng.uniform(5, 30))
        node.is_down = False

    def cut_power(self, node):
        kernel.record(node.name, "loses power")
        node.crash()
        node.held.clear()
        self.ledger.has_lost_files = True
        node.disk.cut_power(self.rng)

    def lose_disk(self, node):
        kernel.record(node.name, "loses its disk")
        node.crash()
        node.held.clear()
        node.needs_recovery = True
        self.ledger.note_lost_disk()

    def fill_disk(self, node):
        duration_s, node.disk.free_bytes = self.rng.uniform(1, 20), self.rng.choice([0, self.rng.randrange(2_000)])
        kernel.record(node.name, f"has {node.disk.free_bytes} bytes free for {duration_s:.1f} s")
        kernel.call_later(duration_s, lambda: setattr(node.disk, "free_bytes", None))

    def lose_source(self, node):
        kernel.record(node.name, "cannot reach the source")
        self.network.is_down = True
        self.change_kafka_unseen(self.rng.uniform(2, 20))
        self.network.is_down = False

    def slow_down_remote_tier(self, node):
        """The source answers without records for offsets that it has moved. The operator then deletes the topic."""
        node.wait_until_ready(10)
        self.network.is_remote_tier_slow = True
        self.workload.settle()
        self.workload.fill_remote_tier()
        self.ledger.follow_cluster()
        kernel.sleep(self.rng.uniform(4, 12))
        if node.is_ready:
            self.copy(node)
        if self.rng.random() < 0.4:
            self.delete_topic(node)
            kernel.sleep(3)
        self.network.is_remote_tier_slow = False

    def commit_to_new_partition(self, node):
        """The transaction's other records may be uploaded before the mirror learns of the partition."""
        self.workload.settle()
        node.wait_until_ready(10)
        with self._quiet():
            kernel.sleep(3)
            self.workload.commit_to_new_partition()
            for _ in range(3):  # an upload makes the mirror publish its recovery points
                self.workload.fill(self.cluster.partitions[0])
            for _ in range(self.rng.randint(15, 25)):
                self.ledger.follow_cluster()
                self.ledger.follow_heads()
                kernel.sleep(1)
        self.check_archive()

    @contextmanager
    def _quiet(self):
        """Every election and every `tierd copy` would make the mirror refresh its metadata."""
        self._is_quiet = True
        yield
        self._is_quiet = False

    def _step_kafka(self):
        if not self._is_quiet:
            super()._step_kafka()

    def erase(self, node):
        """If the command fails, the daemon may complete the erasure later."""
        if not node.is_ready:
            return
        ledger, name = self.ledger, self.rng.choice(self.cluster.topics).name
        before_ms = self.rng.choice([None, kernel.now_ms - 10_000])
        ledger.erasing.append(name)
        indexes = self.bucket.keys(".keys")
        archived = [entry for entry in ledger.entries.values() if entry.archived_by]
        code, result = node.command(
            "erase", name, "--yes", *(["--before", before_ms] if before_ms else []), timeout_s=30
        )
        if code != 0:
            return
        ledger.erasing.remove(name)
        for row in result["partitions"]:
            self.checker.check_index_erased(indexes, row)
            place = ledger.add_history(row["topic"], row["topic_id"]), row["partition"]
            for entry in (entry for entry in ledger.of(*place) if entry.offset < row["erased_to"]):
                written_ms = min(entry.timestamp_ms, entry.appended_ms)
                is_spared = before_ms is not None and written_ms >= before_ms and entry in archived
                if is_spared and not ledger.is_removable(entry):
                    raise Violation(f"1: {entry} is not from before {before_ms}, but was erased")
                entry.is_erased = True
            ledger.deleted_below[place] = max(ledger.deleted_below[place], row["erased_to"])
        for entry in archived if before_ms is None else ():
            entry.is_erased |= ledger.sources[entry.topic].name == name

    # --- after the faults --------------------------------------------------------------------------------------------
    def settle(self, actors):
        self.network.slow_rate = self.network.failure_rate = 0
        self.stop_faults(actors)
        kernel.sleep(MAX_DELAY_S + 3)
        node = self.mirror
        for _ in range(2):
            self.supervise()
            if not node.wait_until_ready() or not self.observe(node):
                raise Violation(f"3: the mirror does not start: {node.daemon.err}")

    def _upload_everything(self):
        for attempt in range(12):
            self.resolve_truncations(self.mirror)
            code, result = self.copy(self.mirror)
            if code == 0:
                return
            kernel.sleep(attempt)
        raise Violation(f"3: the mirror does not archive everything: {result} {self.mirror.observe()['problems']}")

    def _check_final_archive(self):
        """Check that the archive outlasts the cleanup of leftovers, and that all readers agree."""
        node = self.mirror
        self.pass_day()
        kernel.sleep(12)
        node.command("sweep")
        self.key_eraser.finish(node)
        node.command("evict")
        kernel.sleep(12)
        self.ledger.follow_heads()
        reads = self.fetch_from_archive, self._fetch_all
        self.checker.check_agreement(*reads, is_expected=lambda missing: has_cause(self.ledger, missing))

    def converge(self):
        kernel.spawn(self._keep_checkpointing)
        self.catch_up()
        self.audit()
        self._check_final_archive()

    def catch_up(self):
        """The source ends its transactions, and the mirror catches up."""
        ledger = self.ledger
        self.workload.settle()
        ledger.follow_cluster()
        ledger.follow_heads()
        settled_ms = kernel.now_ms
        self._upload_everything()
        ledger.is_settled = True
        points = ledger.list_recovery_points()
        for partition in self.cluster.partitions:
            history = ledger.list_histories(partition.topic)[-1]
            ledger.report_log(partition, partition.leader.end, partition.leader.end, "the end of the faults")
            # If the source's log ends with compacted offsets, only its next batch brings the archive to that end.
            leader = partition.leader
            has_last_batch = leader.log_start == leader.end or any(leader.read(leader.end - 1))
            if has_last_batch and points[history, partition.number] < settled_ms:
                raise Violation(f"3: after `tierd copy`, {history}-{partition.number} has no recent recovery point")
        ledger.report_held(self.mirror.held - self.mirror.list_quarantined(), "the mirror's disk")

    def audit(self):
        """Account for every offset of the source. The mirror must have caught up."""
        contents = self.check_archive()
        SourceAudit(self.ledger, contents).check()
        self._check_status(contents)

    def _check_status(self, contents):
        """The running mirror must report the gaps of its own topics, until they are accepted."""
        status = self.mirror.observe()
        histories = {row["topic"]: qualify(row["topic"], row["topic_id"]) for row in status["partitions"]}
        lost = Reports()
        for problem in (problem for problem in status["problems"] if problem["offsets"] is not None):
            lost.add(histories.get(problem["topic"]), problem["partition"], *problem["offsets"], problem["kind"])
        for gap in contents.uncommitted.missing:
            if f"{gap.topic}-{gap.partition}" in self.ledger.accepted_losses:
                continue
            if gap.topic in histories.values() and not lost.covers(gap.topic, gap.partition, gap.stop - 1):
                raise Violation(f"6: readers report {gap}, but `tierd status` only {lost}")

    def _resume_source(self):
        """The mirror gets records that it does not upload yet, and transactions without their markers."""
        self.ledger.is_settled = False
        for _ in range(self.rng.choice([0, 15])):
            self._step_kafka()
            kernel.sleep(0.2)
        self.workload.interleave_transactions()
        self.ledger.follow_cluster()
        kernel.sleep(self.rng.choice([1, 5]))

    def promote(self):
        """The source is lost with its open transactions, and the mirror takes writes."""
        self.network.is_down = True
        kernel.sleep(1)
        Promotion(self.rng, self.mirror, self.ledger).run()
        self._check_final_archive()


EVENTS = (
    *[Scenario.restart] * 2,
    *[Scenario.take_down] * 4,
    *[Scenario.cut_power] * 2,
    Scenario.lose_disk,
    Scenario.replace_mirror,
    Scenario.fill_disk,
    *[Scenario.lose_source] * 2,
    Scenario.commit_to_new_partition,
    Scenario.slow_down_remote_tier,
    Scenario.freeze,
    Scenario.disconnect,
    Scenario.kill_tierer,
    Scenario.pass_day,
    Scenario.delete_topic,
    Scenario.erase,
)
"""Each seed uses a random part of these."""


def run(rng, root):
    Scenario(rng, root).run()
