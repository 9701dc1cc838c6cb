"""Some days of archiving, the damage, and more days with repairs, erasures and purges."""

from contextlib import suppress

from simulation.bucket import MAX_DELAY_S
from simulation.hosts import Hosts
from simulation.kernel import Violation, kernel
from simulation.key_erasing import VersionsKeyEraser
from simulation.versions.as_of_checker import AsOfChecker
from simulation.versions.bucket import VersionedBucket
from simulation.versions.foreign_client import ForeignClient
from simulation.versions.ledger import TimedLedger
from simulation.versions.needed_versions import check_needed_versions_kept, check_old_versions_purged

_EXPIRING, _ERASED = "metrics", "cards"
_HOUR_MS = 3_600_000
_RETENTION_CHECK_S = 4


class Scenario(Hosts):
    bucket_class = VersionedBucket

    def __init__(self, rng, root, deployment_class):
        super().__init__(rng, root)
        self.ledger = TimedLedger()
        self.ledger.topics = {"events": rng.choice([1, 2]), _EXPIRING: 1, _ERASED: 1}
        self.ledger.retention_ms[_EXPIRING] = rng.choice([12, 36]) * _HOUR_MS
        settings = {
            **self.choose_index_settings(),
            f"topics.{_EXPIRING}.retention.ms": self.ledger.retention_ms[_EXPIRING],
            "log.retention.check.interval.ms": 1000 * _RETENTION_CHECK_S,
            "remote.head.interval.ms": rng.choice([1_000, 10_000]),
            "remote.groups.interval.ms": rng.choice([1_000, 5_000]),
            "defaults.tierd.delete.delay.ms": rng.choice([0, 0, _HOUR_MS]),
        }
        self._deployment = deployment_class(rng, self.bucket, self.ledger, settings)
        self.nodes = self._deployment.nodes
        self._store = self.bucket.store
        self._checker = AsOfChecker(self.bucket, self.ledger)
        self._foreign_client = ForeignClient(rng, self._store)
        self._has_purges = rng.random() < 0.85
        self._is_damaged = False
        self._key_eraser = VersionsKeyEraser(self)

    def run(self):
        rng = self.rng
        self._deployment.set_up()
        self._work()
        for _ in range(rng.choice([0, 1, 2])):
            self._begin_day()
            self._work()
        self._check_random_times(3)
        self._damage()
        self._check_recovery(rng.sample(self._checker.commands, 2))
        for _ in range(rng.choice([1, 2])):
            self._repair()
            self._work()
            if rng.random() < 0.2:
                self._damage()
            self._begin_day()
        for node in self.nodes:
            node.crash()
        self._check_recovery(self._checker.commands)
        self._check_random_times(8)
        for _, end_ms in self.ledger.copies:  # where a purge is most likely to have removed records
            self._checker.check_time(("cat", _EXPIRING), end_ms)
        self._check_times_of_purged_uploads()

    def fail_over(self, node):
        node.crash()

    # --- normal operation --------------------------------------------------------------------------------------------
    def _work(self):
        rng = self.rng
        if has_faults := rng.random() < 0.15:
            self.start_faults()
        self._produce(rng.randint(8, 16))
        if rng.random() < 0.3:
            rng.choice(self.nodes).crash()
        if has_faults:
            self.suspend_faults()
            kernel.sleep(MAX_DELAY_S + 2)
        self._start_stopped_nodes()
        self._copy()
        if rng.random() < 0.4:
            self._erase(rng.choice(self.nodes))
        self._produce(rng.choice([0, 6]))
        if self._key_eraser.rng is not None and self._key_eraser.rng.random() < 0.7:
            self._key_eraser.erase_in(self.nodes[0], "events", is_intact=not self._is_damaged)

    def _produce(self, records):
        for topic in self.rng.choices(list(self.ledger.topics), k=records):
            place = topic, self.rng.randrange(self.ledger.topics[topic])
            with suppress(OSError):
                offset = self._deployment.produce(*place).offset + 1
                self._deployment.commit(*place, offset)
                self.ledger.commits[place].append((kernel.now_ms, offset))
            kernel.sleep(self.rng.uniform(0.01, 0.4))

    def _start_stopped_nodes(self):
        for node in (node for node in self.nodes if not node.is_running):
            self._deployment.start(node)
            if not node.wait_until_ready(20) and not self._is_damaged:
                raise Violation(f"3: {node.name} does not start: {node.daemon.err}")

    def _run_on_all_nodes(self, *words):
        """Return whether the command has succeeded on each."""
        codes = [node.command(*words, timeout_s=30)[0] for node in self.nodes if node.is_ready]
        return codes == [0] * len(self.nodes)

    def _copy(self):
        start_ms = kernel.now_ms
        if self._run_on_all_nodes("copy", "--roll", "--wait", "--timeout", "8s"):
            self.ledger.copies.append((start_ms, kernel.now_ms))

    def _erase(self, node):
        if not node.is_ready:
            return
        entries = self.ledger.of(_ERASED, 0)
        for entry in entries:
            entry.removed_by = "an erasure"
        if self._deployment.owns_topics and self.rng.random() < 0.5:
            self._delete_topic(node)
        _, result = node.command("erase", _ERASED, "--yes", timeout_s=30)
        if result and _ERASED in self.ledger.deleted_topics:
            kernel.count("erasure of a deleted topic")
            for entry in entries:
                entry.is_erased = True
        for row in result["partitions"] if result else ():  # under Object Lock, it exits with 1
            kernel.count("erasure after damage" if self._is_damaged else "erasure before damage")
            for entry in entries:
                entry.is_erased |= entry.offset is not None and entry.offset < row["erased_to"]

    def _delete_topic(self, node):
        """Its objects may be deleted before the erasure begins."""
        if node.command("topics", "delete", _ERASED, "--yes")[0] == 0:
            self.ledger.deleted_topics.add(_ERASED)
            self.ledger.commits.pop((_ERASED, 0), None)
            kernel.sleep(self.rng.choice([0, 2 * _RETENTION_CHECK_S]))

    def _begin_day(self):
        self.pass_day()
        kernel.sleep(_RETENTION_CHECK_S + 1)
        if self._has_purges:
            self._purge()
        else:
            self._run_on_all_nodes("sweep")

    def _purge(self):
        start_ms = kernel.now_ms
        if self.rng.random() < 0.2:
            node = self.rng.choice(self.nodes)
            self.before(node, "delete-versions", "", lambda: kernel.call_later(1e-4, node.crash))
        is_complete = self._run_on_all_nodes("sweep", "--purge-versions")
        self.suspend_faults()
        self.ledger.purge_ms = kernel.now_ms
        self._start_stopped_nodes()
        check_needed_versions_kept(self._store, self.ledger)
        if is_complete and self._is_damaged:
            kernel.count("purge after damage")
        elif is_complete and not self._store.is_locked:
            check_old_versions_purged(self._store, start_ms)

    # --- damage ------------------------------------------------------------------------------------------------------
    def _damage(self):
        rng = self.rng
        for node in self.nodes if rng.random() < 0.4 else ():
            rng.choice([node.stop, node.crash])()
        self._is_damaged = True
        self._foreign_client.damage(rng.choice([lambda: None, lambda: self._produce(3), self._pass_minutes]))

    def _pass_minutes(self):
        self.bucket.drain()
        kernel.skip(self.rng.choice([120, 900]))
        kernel.sleep(1)

    def _repair(self):
        """If a daemon refuses to start or to sweep, the operator puts the objects back."""
        self._start_stopped_nodes()
        if not self._run_on_all_nodes("sweep"):
            for node in self.nodes:
                node.stop()
            self._foreign_client.put_back(self._checker.find_intact_ms())
            self._start_stopped_nodes()
        if self.rng.random() < 0.5:
            self._run_on_all_nodes("verify", "--deep", "--heal")

    # --- checks ------------------------------------------------------------------------------------------------------
    def _check_recovery(self, commands):
        for words in commands:
            self._checker.check_time(words, self._checker.find_intact_ms())
            self._checker.check_suggestion(words)

    def _check_random_times(self, count):
        """Each time is at a write, or just before it. The current second may get further writes."""
        writes = [write for write in self._store.journal if write.listed_ms < kernel.now_ms - 1000]
        for write in self.rng.choices(writes, k=count):
            self._checker.check_time(self.rng.choice(self._checker.commands), write.listed_ms - self.rng.randrange(2))

    def _check_times_of_purged_uploads(self):
        """No head or WAL record names an object at first, and those from the time of the damage outlive it."""
        intact_ms = self._checker.find_intact_ms()
        later = (write for write in self._store.journal if write.listed_ms > intact_ms and write.content)
        purged = [write for write in later if not self._store.has_version(write)]
        for suffix, words in ((".rsm-manifest", ("cat", _EXPIRING)), (".wal", ("restore",))):
            for write in [write for write in purged if write.key.endswith(suffix)][:2]:
                kernel.count("--as-of: time of a purged upload")
                self._checker.check_time(words, write.listed_ms)
