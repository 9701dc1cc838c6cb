"""Applications run while tierd and Kafka have faults. Copies of the bucket stand for the loss of everything else."""

from abc import abstractmethod
from functools import partial

from crc32c import crc32c

from simulation import kafka_hosts, readers
from simulation.applications import promotion, recovery
from simulation.applications.brokers import Brokers
from simulation.applications.causes import COMMITS_FOLDER, Causes
from simulation.applications.checks import RecoveryCheck
from simulation.applications.live_copy import copy_in_any_order
from simulation.applications.members import PRODUCER_IDS
from simulation.applications.topology import Topology
from simulation.bucket import MAX_DELAY_S
from simulation.cluster_hosts import ClusterHosts
from simulation.hosts import SKIPPED_S
from simulation.kafka.cluster import OFFSETS_TOPIC, Permission, Transaction
from simulation.kernel import Violation, kernel
from simulation.ledger import Ledger
from simulation.reads.frozen_archive import FrozenArchive
from simulation.reports import copy_everything
from simulation.target import clients

_FIRST_UPLOADS_S = 15
_CHECKED_ARCHIVES = 4
_LIVE_COPIES = 2
_LONGEST_TRANSACTION_S = 900


def _list_restored_ends(bucket, *flags):
    rows = readers.run_restore(bucket, "--dry-run", *flags)[1]["partitions"]
    return {f"{row['topic']}-{row['partition']}": row["log_end"] for row in rows}


class Scenario(ClusterHosts):
    """A subclass sets `nodes`."""

    needed_permissions = tuple(Permission)
    """On `__consumer_offsets`."""
    is_mirror = False

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.cluster.delete_retention_ms = rng.choice([10_000, 86_400_000])
        self.workload = Brokers(self.cluster, rng, self._pause_kafka)
        self.topology = Topology(self.workload, rng)
        self.settings = {
            "remote.head.interval.ms": rng.choice([1_000, 3_000]),
            "remote.groups.interval.ms": rng.choice([3_000, 10_000]),
            "defaults.tierd.archive.max.age.ms": 3_000,
        }
        self._copies = {}
        """Of the bucket, by time."""
        self._causes = Causes(self.workload)
        kafka_hosts.connect(self.cluster, self._delay_kafka_request, has_inotify=True)
        clients.connect()

    def run(self):
        rng = self.rng
        self.topology.write_past()
        if rng.random() < 0.15:
            self.hang_transaction(None)
            kernel.skip(_LONGEST_TRANSACTION_S)
        actors = self.topology.start(self.repeat)
        actors.append(self.repeat(2, self.workload.checkpoint_if_due))
        if rng.random() < 0.08:
            self.deny_offsets(None)
        kernel.sleep(rng.choice([0, 8]))
        for node in self.nodes:
            self.start_node(node)
        kernel.sleep(_FIRST_UPLOADS_S)
        self._copy_bucket()
        actors += [self.repeat(1, self.workload.step), self.repeat(1, self._supervise)]
        actors.append(self.repeat(2, self._copy_bucket))
        self._run_events()
        self.is_stopping = True
        self.workload.settle()
        self.stop_faults(actors)
        self._await_final_uploads()
        self._check_final_copy()
        for node in self.nodes:
            node.freeze(SKIPPED_S)  # the checks need no daemon, and run faster without
        self._check_archives()
        for _ in range(_LIVE_COPIES):
            self._check_live_copy()
        for node in self.nodes:
            node.thaw()

    def _run_events(self):
        rng = self.rng
        if rng.random() < 0.6:
            self.start_faults()
        events = [self.restart, self.take_down, self.take_down, self.lose_state, self.kill_tierer]
        events += [self.freeze, self.disconnect, self.fail_over]
        events += rng.choice(
            [[], [], [], [self.deny_offsets] * 2, [self.hang_transaction] * 3, [self.damage_history] * 3]
        )
        for event in rng.choices(events, k=rng.randint(2, 4)):
            kernel.count(f"applications: {event.__name__}")
            event(rng.choice(self.nodes))
            kernel.sleep(rng.uniform(1, 15))

    def _supervise(self):
        for node in self.nodes:
            if not node.is_running and not node.is_down:
                self.start_node(node)

    def _copy_bucket(self):
        self._copies[kernel.now_ms] = self.bucket.snapshot()

    def _await_final_uploads(self):
        for _ in range(MAX_DELAY_S + 5):
            self._supervise()
            self.workload.settle()
            self.workload.checkpoint_if_due()
            kernel.sleep(1)
        self._copy_bucket()

    # --- events ------------------------------------------------------------------------------------------------------
    @abstractmethod
    def start_node(self, node): ...

    @abstractmethod
    def lose_state(self, node): ...

    def fail_over(self, _):
        self.workload.demoted.append(self.rng.choice(list(self.cluster.brokers.values())))

    def restart(self, node):
        node.is_down = True
        node.stop() if self.rng.random() < 0.4 else node.crash()
        node.is_down = False

    def take_down(self, node):
        """Stop for long enough that the application purges records that tierd has not read."""
        nodes = self.rng.choice([[node], self.nodes])
        for other in nodes:
            kernel.record(other.name, "is down")
            other.is_down = True
            other.crash()
        kernel.sleep(self.rng.uniform(5, 20))
        for other in nodes:
            other.is_down = False

    def deny_offsets(self, _):
        permission = self.cluster.denied[OFFSETS_TOPIC] = self.rng.choice(self.needed_permissions)
        kernel.record("kafka", f"denies {permission.value} on {OFFSETS_TOPIC}")
        self._causes.denied_ms = min(self._causes.denied_ms, kernel.now_ms)

    def damage_history(self, _):
        """Delete or truncate one of the newest files."""
        store = self.bucket.store
        files = sorted(store.list(COMMITS_FOLDER), key=lambda info: info.modified_ms)[-4:]
        if not files:
            return
        key = self.rng.choice(files).key
        kernel.record("", f"{key} is damaged")
        self._causes.damaged_ms = min(self._causes.damaged_ms, kernel.now_ms)
        if self.rng.random() < 0.5:
            store.delete([key])
        else:
            raw = store.get(key)[:-5]
            store.put(key, raw, crc32c=crc32c(raw))

    def hang_transaction(self, _):
        """Its offsets never take effect, and the last stable offset of their partition stays before them."""
        member, offsets = self.rng.choice(self.topology.members), self.workload.offsets
        partition, began_ms = offsets.find_partition(member.group), kernel.now_ms
        transaction = Transaction(next(PRODUCER_IDS), 0)
        written = offsets.append_offsets(member.group, {member.inputs[0]: 10**6}, transaction)
        if self.workload.await_outcome(partition, written):
            kernel.record("kafka", f"{partition}: a transaction of {member.group} hangs")
            self._causes.hanging_ms.setdefault(member.group, began_ms)

    # --- checks ------------------------------------------------------------------------------------------------------
    def _check_final_copy(self):
        """After `copy --wait --roll` on every node, the cut leaves nothing out."""
        codes = [copy_everything(node, "30s")[0] for node in self.nodes]
        if any(codes) or self._causes.has_broken_history or self._causes.hanging_ms:
            return
        kernel.count("applications: final copy")
        bucket = self.bucket.snapshot()
        plain, uncut = (_list_restored_ends(bucket, *flags) for flags in ((), ("--no-consistent",)))
        if missing := {name: (end, uncut[name]) for name, end in plain.items() if end < uncut[name]}:
            raise Violation(f"3: after `copy --wait --roll`, a restore ends early: {missing}")

    def _check_archives(self):
        rng = self.rng
        *times_ms, final_ms = self._copies
        final = self._open(final_ms)
        archives = [self._open(time_ms) for time_ms in rng.sample(times_ms, min(len(times_ms), _CHECKED_ARCHIVES))]
        if any(row["name"] == OFFSETS_TOPIC for row in readers.list_topics(final.bucket)):
            raise Violation(f"14: `tierd ls` lists {OFFSETS_TOPIC}")
        for archive in archives:
            self._check(archive, rng.choice([recovery.restore, recovery.replay])(archive))
        for recover in (recovery.restore, recovery.replay):
            self._check(final, recover(final, "--until", rng.randint(times_ms[0], times_ms[-1])))
        promoted = rng.choice(archives)
        self._check(promoted, promotion.promote(promoted, is_mirror=self.is_mirror))
        standby = partial(recovery.replay, standby_of=[rng.choice(archives)])
        last = rng.choice([recovery.restore, standby])(final)
        self._check(final, last)
        if last.cut["end_ms"] < times_ms[-1] and not self._causes.has_broken_history:
            raise Violation(f"3: {last.name} ends before the faults did: {last.cut}")

    def _check_live_copy(self):
        rng, all_ms = self.rng, list(self._copies)
        first = rng.randrange(len(all_ms) - 1)
        times_ms = all_ms[first : first + rng.choice([2, 4, 12])]
        copy = self._open(times_ms[-1], copy_in_any_order(rng, [self._copies[time_ms] for time_ms in times_ms]))
        recovered = rng.choice([recovery.restore, recovery.replay])(copy)
        recovered.name += f", from a copy that began at {kernel.format_time(1000 * times_ms[0])},"
        self._check(copy, recovered)
        if recovered.cut["fallback_from_ms"] is not None:
            kernel.count("applications: fallback in a live copy")

    def _open(self, time_ms, bucket=None):
        archive = FrozenArchive(bucket or self._copies[time_ms], Ledger(), lambda name, _: name, self.rng)
        archive.time_ms = time_ms
        return archive

    def _check(self, archive, recovered):
        RecoveryCheck(self.topology, recovered, partial(self._causes.find, archive, recovered)).run()
