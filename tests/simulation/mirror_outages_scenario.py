"""Short seeds of mirror mode. In each round, the mirror has one outage while every partition follows a plot.

Nothing runs in the background, so a seed spends its time on the situations in which a mirror can miss records.
"""

from contextlib import contextmanager

from simulation import mirror_scenario, readers
from simulation.kernel import Violation, kernel
from simulation.mirror_workload import PlottedWorkload
from simulation.operations import Operations
from simulation.snapshots import remove
from simulation.source_audit import has_cause
from simulation.timestamps import Timestamps

_FETCH_S = 1.2
"""The time in which a mirror fetches what a plot has written."""
_RETENTION_S = 9
"""The time after which retention has come to rest, and the heads show that."""


class Scenario(mirror_scenario.Scenario):
    host_names = "m"
    workload_class = PlottedWorkload

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.network.slow_rate = self.network.failure_rate = 0
        self.cluster.delete_retention_ms = rng.choice([0, 10_000, 10_000, 86_400_000, 86_400_000])
        self.mirror.settings |= {
            "remote.head.interval.ms": 1_000 if self._has_retention or rng.random() < 0.6 else 10_000,
            "log.retention.check.interval.ms": 2_000,
            "defaults.internal.segment.bytes": rng.choice([300, 300, 400, 1000]),
        }
        self._operations = Operations(self)

    def create_topics(self, settings, general_table):
        """Few seeds have retention, because it excuses the absence of records."""
        rng = self.rng
        self.cluster.choose_timestamp = Timestamps(rng).choose if rng.random() < 0.6 else self._postdate
        for name in ("events", "table"):
            self.workload.create_topic(name, rng.choice([1, 1, 2]))
        self._has_retention = rng.random() < 0.25
        if self._has_retention:
            unit, limit = rng.choice([("ms", 5_000), ("bytes", 400)])
            settings[f"{general_table}.retention.{unit}"] = limit
            self.ledger.retain("*", unit, limit)

    def _postdate(self, now_ms):
        """Such timestamps make an archive that is behind look current."""
        return now_ms + self.rng.choice([0, 60_000])

    def run(self):
        self._begin()
        self._play_round(self.rng.choice(OUTAGES))
        self.catch_up()
        if self.rng.random() < 0.2:  # the ending's audit misses only what a later history hides
            self.audit()
        if self.rng.random() < 0.4:
            self._commit_to_unknown_partition()
        self._play_round(self.rng.choice(OUTAGES))
        self.catch_up()
        self.audit()
        if self.rng.random() < 0.75:
            ending = self.rng.choice(ENDINGS)
            kernel.count(f"ending: {ending.__name__}")
            ending(self)

    def _begin(self):
        for partition in self.cluster.partitions:
            self.workload.write(partition, self.rng.choice([0, 2, 3]))
            if partition.topic.has_retention and self.rng.random() < 0.7:
                self.workload.trim(partition, self.rng.randint(1, 6))
        self.ledger.follow_cluster()
        self._start_first_mirror()
        self._wait(_FETCH_S)
        self.ledger.begin()

    def _play_round(self, outage):
        rng, workload = self.rng, self.workload
        self.ledger.is_settled = False
        plots = {partition: workload.choose_plot(partition) for partition in self.cluster.partitions}
        for plot in plots.values():
            next(plot)
        workload.end_first_transactions()
        self._operations.commit()
        self._wait(rng.choice([_FETCH_S, _FETCH_S, 5]))
        self._note_positions("log_end")
        kernel.count(f"outage: {outage.__name__}")
        kernel.record("", f"outage: {outage.__name__}")
        with outage(self, self.mirror):
            for partition, plot in plots.items():
                next(plot, None)
                self.ledger.follow_cluster()
                workload.remove_around_position(partition)
            self._change_topics()
            if rng.random() < 0.8:
                self._compact()
            self._wait(0.5)
        if rng.random() < 0.4:
            self._interrupt_recovery()
        self._ensure_running()

    def _commit_to_unknown_partition(self):
        """The uploads of a known partition make the mirror publish its recovery points before its next listing."""
        self.workload.commit_to_new_partition()
        self._wait(1.5)
        self.workload.write(self.cluster.partitions[0], 4)
        self._wait(2.5)

    def _wait(self, duration_s):
        """Check the heads and the recovery points once a second."""
        self.ledger.follow_cluster()
        while duration_s > 0:
            kernel.sleep(min(duration_s, 1))
            self.ledger.follow_heads()
            duration_s -= 1

    def _note_positions(self, field):
        offsets = {(row["topic"], row["partition"]): row[field] for row in self.mirror.observe()["partitions"]}
        for partition in self.cluster.partitions:
            self.workload.positions[partition] = offsets.get((partition.topic.name, partition.number)) or 0

    def _ensure_running(self):
        self.supervise()
        if not self.mirror.wait_until_ready():
            raise Violation(f"3: the mirror does not start: {self.mirror.daemon.err}")
        self.mirror.needs_recovery = False

    def _change_topics(self):
        rng, workload = self.rng, self.workload
        known = self.cluster.partitions
        if rng.random() < 0.2:
            self._wait(rng.choice([0, 0.6]))
            workload.delete_topic(rng.choice(known).topic)
        if rng.random() < 0.35:
            workload.add_partition()
        for partition in (partition for partition in self.cluster.partitions if partition not in known):
            workload.write(partition, rng.randint(1, 3))
            if partition.topic.has_retention and rng.random() < 0.8:
                workload.trim(partition, rng.randint(1, 4))
        self.ledger.follow_cluster()

    def _compact(self):
        """Kafka needs one run to remove records, one to date their markers, and one to remove those."""
        self.workload.close_segments()
        for _ in range(2):
            self.workload.clean_everywhere()
        self.ledger.follow_cluster()
        if self.rng.random() < 0.8 and self.bucket.drain():
            kernel.skip(self.cluster.delete_retention_ms / 1000)
        self.workload.clean_everywhere()

    def _interrupt_recovery(self):
        """The mirror gets only a part of its backlog. The archive must not claim more."""
        rng, node = self.rng, self.mirror
        kernel.count("interrupted recovery")
        self.network.responses_left = rng.randint(1, 3)
        self._ensure_running()
        self._wait(rng.uniform(0.1, _FETCH_S))
        if rng.random() < 0.8:
            node.command("copy", "--roll", "--wait", "--timeout", "2s")
            self.ledger.follow_heads()
            self.checker.check(lambda: readers.read(self.bucket.snapshot(), list(self.ledger.topics), committed=False))
        rng.choice([self.restart, self.cut_power, self.lose_disk])(node)
        self.network.responses_left = None

    def audit(self):
        self._await_retention()
        super().audit()

    def _await_retention(self):
        if self._has_retention:
            self._wait(_RETENTION_S)

    def lose_disk(self, node):
        """The mirror may not have run for a head interval yet."""
        super().lose_disk(node)
        self.ledger.forget_unpublished_starts()

    # --- outages -----------------------------------------------------------------------------------------------------
    @contextmanager
    def running(self, node):
        yield
        self._wait(2)

    @contextmanager
    def throttled(self, node):
        self.network.is_throttled = True
        self._wait(1)
        yield
        self.copy(node, "3s")
        self.network.is_throttled = False

    @contextmanager
    def stopped(self, node):
        self.restart(node)
        yield

    @contextmanager
    def without_power(self, node):
        self.cut_power(node)
        yield

    @contextmanager
    def without_disk(self, node):
        if self.rng.random() < 0.5:
            self.workload.spread_transactions()
            self._wait(2)
        self._note_positions("copied_to")
        self.lose_disk(node)
        yield

    @contextmanager
    def without_segment(self, node):
        """The disk loses closed segments, most of which are not uploaded."""
        self.bucket.unreachable.add(node.name)
        for partition in self.cluster.partitions:
            self.workload.fill(partition)
        self._wait(2)
        self.restart(node)
        self.bucket.unreachable.clear()
        node.held.clear()
        self.ledger.has_lost_files = True
        for partition in self.cluster.partitions:
            if closed := sorted(node.data.glob(f"{partition}/*.log"))[-3:-1]:
                log = self.rng.choice(closed)
                kernel.record(node.name, f"loses {log}")
                self.workload.positions[partition] = int(log.stem)
                for path in self.rng.choice([[log], sorted(log.parent.glob(f"{log.stem}.*"))]):
                    remove(path)
        yield

    @contextmanager
    def frozen(self, node):
        node.freeze(3600)
        self._wait(2)
        yield
        node.thaw()

    @contextmanager
    def without_source(self, node):
        self.network.is_down = True
        yield
        if self.rng.random() < 0.5:
            self.copy(node)
        self.network.is_down = False

    @contextmanager
    def without_bucket(self, node):
        self.bucket.unreachable.add(node.name)
        yield
        self._wait(2)
        self.bucket.unreachable.clear()

    @contextmanager
    def paused(self, node):
        node.command("pause")
        yield
        self._wait(3)
        node.command("resume")

    @contextmanager
    def with_full_disk(self, node):
        node.disk.free_bytes = self.rng.choice([0, self.rng.randrange(400)])
        yield
        self._wait(2)
        node.disk.free_bytes = None

    @contextmanager
    def with_slow_remote_tier(self, node):
        self.network.is_remote_tier_slow = True
        self.workload.fill_remote_tier()
        self._wait(5)
        self.copy(node, "4s")
        yield
        self.network.is_remote_tier_slow = False

    @contextmanager
    def with_isolated_broker(self, node):
        """The broker still answers the mirror, as the leader that it no longer is."""
        self.network.reaches_isolated = True
        leader = self.rng.choice(self.cluster.partitions).state.leader
        self.workload.disconnect(self.cluster.brokers[leader], "isolated")
        for partition in self.cluster.partitions:
            self.workload.write(partition)
        self._wait(2)
        self.copy(node, "8s")
        yield

    # --- endings -----------------------------------------------------------------------------------------------------
    def compare_readers(self):
        self._check_final_archive()

    def recover_cluster(self):
        self._operations.use_archive()

    def accept_gaps(self):
        """That must hide no record, and no gap."""
        for row in (row for row in self.mirror.observe()["partitions"] if row["gaps"]):
            self.mirror.command("gaps", "accept", f"{row['topic']}-{row['partition']}", "--why", "simulated")
        for history, count in self.ledger.topics.items():
            self.ledger.accepted_losses.update(f"{history}-{number}" for number in range(count))
        self.copy(self.mirror)
        self.audit()

    def refetch_topics(self):
        """The command refuses a topic that is complete."""
        for topic in self._list_topics():
            history = self.ledger.list_histories(topic)[-1]
            if self.mirror.command("refetch", topic.name)[0] == 0:
                self.ledger.abandoned.add(history)
        self.restart(self.mirror)
        for partition in self.cluster.partitions:
            self.workload.positions[partition] = partition.leader.end
            self.workload.write(partition)
            self.workload.remove_around_position(partition)
        self._change_topics()
        self._ensure_running()
        self.catch_up()
        self.audit()

    def delete_topics(self):
        """Their transactions are open in the mirror's logs, and hide further records from it."""
        self.workload.interleave_transactions()
        self._wait(_FETCH_S)
        with self.rng.choice([self.running, self.stopped, self.stopped, self.without_bucket])(self.mirror):
            for topic in self._list_topics():
                self.workload.delete_topic(topic)
            self.ledger.follow_cluster()
        self._ensure_running()
        self.catch_up()
        self.audit()

    def _list_topics(self):
        return [topic for topic in self.cluster.topics if not topic.is_deleted]

    def lose_cluster(self):
        self.ledger.is_settled = False
        self.workload.interleave_transactions()
        self._wait(_FETCH_S)
        with self._operations.checking_promotion(self.mirror):
            self.promote()

    def _check_final_archive(self):
        self._await_retention()
        self.mirror.command("evict")
        self.ledger.follow_heads()
        self.checker.check_agreement(self._fetch_all, is_expected=lambda missing: has_cause(self.ledger, missing))


OUTAGES = (
    *[Scenario.stopped] * 3,
    *[Scenario.without_power] * 2,
    *[Scenario.without_disk] * 3,
    *[Scenario.with_slow_remote_tier] * 3,
    *[Scenario.without_segment] * 2,
    Scenario.running,
    Scenario.throttled,
    Scenario.frozen,
    Scenario.without_source,
    Scenario.without_bucket,
    Scenario.paused,
    Scenario.with_full_disk,
    Scenario.with_isolated_broker,
)
ENDINGS = (
    *[Scenario.lose_cluster] * 3,
    *[Scenario.delete_topics] * 3,
    Scenario.compare_readers,
    Scenario.recover_cluster,
    Scenario.accept_gaps,
    Scenario.refetch_topics,
)


def run(rng, root):
    Scenario(rng, root).run()
