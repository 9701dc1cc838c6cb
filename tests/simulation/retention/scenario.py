"""Rounds in which an operator lowers a limit, something else happens, and the limit is raised in time or too late."""

import shutil
from abc import abstractmethod
from contextlib import suppress

from simulation import kafka_client, readers
from simulation.bucket import MAX_DELAY_S
from simulation.hosts import Hosts
from simulation.kernel import Violation, kernel
from simulation.retention.checks import TOPIC, RetentionChecker
from simulation.retention.ledger import DAY_MS, SEGMENT_BYTES, Limits, PartitionLedger

SETTINGS = {
    "log.retention.check.interval.ms": 2_000,
    "remote.head.interval.ms": 1_000,
}
LOG_SETTINGS = {
    "defaults.segment.index.bytes": 4096,
    "defaults.internal.segment.bytes": SEGMENT_BYTES * 3 // 2,
}
_SPACING_MS = 100 * DAY_MS
_MAX_SEGMENTS = 30
_SETTLE_S = 10
_IDLE_REPORT_S = 60


class RetentionScenario(Hosts):
    """A subclass creates the `nodes`. Every record is archived before a limit can expire it."""

    serves_archive_start = True
    """Whether a daemon's earliest offset is the archive's log start offset."""

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.partitions = [PartitionLedger(number) for number in range(rng.choice([1, 1, 2]))]
        self.checker = RetentionChecker(self.bucket, self.partitions)
        self.limits = Limits()
        self.events = [self.crash, self.lose_catalog, self.lose_host, self.sweep, self.erase, self.write]
        self._table = rng.choice(['topics."*"', f"topics.{TOPIC}"])
        self._first_timestamp_ms = kernel.now_ms - _MAX_SEGMENTS * _SPACING_MS

    @abstractmethod
    def list_flags(self, node):
        """Return the options that select the mode."""

    @abstractmethod
    def produce(self, number, segment):
        """Write a segment's batch to a partition."""

    def create_topic(self):
        """Called once the daemons run."""

    def fail_over(self, node):
        """A single host is only restarted."""

    def run(self):
        rng = self.rng
        self.start_stopped()
        self.create_topic()
        self.write(count=rng.randint(5, 8))
        self.settle_and_check()
        for _ in range(rng.randint(1, 3)):
            self._run_round()
        for _ in range(2):
            self.elapse_delay()
        if (report := readers.verify(self.bucket.snapshot()))["verdict"] == "FAILURE":
            raise Violation(f"4: verify fails after changes of retention: {report}")

    def _run_round(self):
        rng, retained = self.rng, self.rng.randint(0, 3)
        lowered = self._choose_limits(retained)
        self.check_preview(lowered)
        self._change_limits(lowered)
        if rng.random() < 0.7:
            self.settle_and_check()
        self._run_events()
        if rng.random() < 0.25:
            self.settle_and_check()
            self.elapse_delay()
        self._change_limits(Limits() if rng.random() < 0.5 else self._choose_limits(retained + rng.randint(1, 3)))
        self._run_events()
        self.settle_and_check()
        if rng.random() < 0.3:
            self.elapse_delay()

    def _run_events(self):
        for event in self.rng.sample(self.events, self.rng.randint(0, 2)):
            kernel.record("", event.__name__)
            kernel.count(f"retention: {event.__name__}")
            event()
            self.start_stopped()
            self._observe_daemons()

    # --- limits ------------------------------------------------------------------------------------------------------
    def _choose_limits(self, retained):
        """Return limits that retain this many segments. Under some time limits, one more expires two days later."""
        if retained and self.rng.random() < 0.5:
            return Limits(bytes=retained * SEGMENT_BYTES - SEGMENT_BYTES // 2)
        oldest_ms = self._find_timestamp_ms(len(self.partitions[0].segments) - retained)
        is_tight = retained and self.rng.random() < 0.3
        return Limits(ms=kernel.now_ms - oldest_ms + (DAY_MS * 3 // 2 if is_tight else _SPACING_MS // 2))

    def _find_timestamp_ms(self, index):
        return self._first_timestamp_ms + index * _SPACING_MS

    def _to_settings(self, limits):
        return {f"{self._table}.retention.{unit}": limit for unit, limit in limits._asdict().items()}

    def check_preview(self, limits):
        node = self.rng.choice(self.nodes)
        if self.rng.random() < 0.5:
            node.stop()
            self.checker.check_status(f"{node.name}, stopped", node.command("status")[1])
        settings = node.settings | self._to_settings(limits)
        words = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        _, result = node.command("config", "check", "--remote", self.bucket.url, *self.list_flags(node), *words)
        self.checker.check_preview(result["retention"], limits)

    def _change_limits(self, limits):
        kernel.record("", f"retention becomes {limits}")
        self._update_ledger()
        self.limits = limits
        self.configure(limits)
        if self.rng.random() < 0.3:
            self.start_faults()
            kernel.sleep(self.rng.uniform(2, 6))
            self.suspend_faults()
            kernel.sleep(MAX_DELAY_S)
        kernel.sleep(self.rng.uniform(0, 4))
        self.start_stopped()
        self._observe_daemons()

    def configure(self, limits):
        """Restart one node after the other, so that their limits differ for a while."""
        for node in self.nodes:
            node.stop() if self.rng.random() < 0.5 else node.crash()
            node.settings |= self._to_settings(limits)
            self.start(node)

    # --- events ------------------------------------------------------------------------------------------------------
    def write(self, count=1):
        for partition in self.partitions * count:
            self.produce(partition.number, partition.append(self._find_timestamp_ms(len(partition.segments))))
        for node in self.nodes:
            self.require_success(node, "copy", "--roll", "--wait", "--timeout", "30s")

    def crash(self):
        self.rng.choice(self.nodes).crash()

    def lose_catalog(self):
        node = self.rng.choice(self.nodes)
        node.crash()
        for path in [*node.state.glob("catalog.sqlite*"), *node.state.glob("copies.sqlite*")]:
            path.unlink()

    def lose_host(self):
        """A log start offset that has not reached the bucket is lost with the host."""
        (node,) = self.nodes
        node.crash()
        shutil.rmtree(node.data.parent)
        for partition in self.partitions:
            self.checker.log_starts[node.name, partition.number] = self.checker.log_starts[None, partition.number]
        self.start(node, "--recover", "--take-over")

    def sweep(self):
        for node in self.nodes:
            node.command("sweep")

    def erase(self):
        count = self.rng.randint(1, len(self.partitions[0].segments) - 1)
        before_ms = self._find_timestamp_ms(count) - DAY_MS
        result = self.require_success(self.rng.choice(self.nodes), "erase", TOPIC, "--before", before_ms, "--yes")
        kernel.record("", f"{count} segments are erased: {[row['erased_to'] for row in result['partitions']]}")
        for partition in self.partitions:
            partition.delete(count, is_erasure=True)

    def elapse_delay(self):
        """The daemons must have applied the current limits."""
        self.pass_day()
        for partition in self.partitions:
            partition.elapse_delay()
        self.sweep()
        kernel.sleep(_IDLE_REPORT_S)  # the daemons were stalled for that day, and their first reports may say so
        self.settle_and_check()

    # --- hosts and checks --------------------------------------------------------------------------------------------
    def start(self, node, *flags):
        node.start(*self.list_flags(node), *flags)
        if not node.wait_until_ready():
            raise Violation(f"3: {node.name} does not start: {node.daemon.err}")

    def start_stopped(self):
        for node in self.nodes:
            node.thaw()
            if not node.is_running:
                self.start(node)

    def require_success(self, node, *words):
        for _ in range(5):
            code, result = node.command(*words)
            if code == 0:
                return result
            kernel.sleep(3)
        raise Violation(f"3: `tierd {words[0]}` keeps failing on {node.name}: {node.last_output}")

    def settle_and_check(self):
        kernel.sleep(_SETTLE_S)
        self._update_ledger()
        self.checker.check_archive()
        self._observe_daemons()
        node = self.rng.choice(self.nodes)
        self.checker.check_status(node.name, node.command("status")[1])

    def _update_ledger(self):
        for partition in self.partitions:
            partition.apply(self.limits)

    def _observe_daemons(self):
        for node in self.nodes if self.serves_archive_start else ():
            for partition in self.partitions:
                with suppress(OSError):
                    offset = kafka_client.earliest_offset(node, TOPIC, partition.number)
                    self.checker.observe_log_start(node.name, partition.number, offset)
