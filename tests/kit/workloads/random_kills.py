"""Repeatedly kills the broker, the tierer or both with SIGKILL, then checks the invariants.

The kills occur during produce, roll, upload, eviction, retention, topic creation and deletion, offset commits and
startup.
"""

import random
import signal
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from os import kill
from pathlib import Path

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic

from kit.checkers.invariants import InvariantChecker
from kit.clients import traffic
from kit.fault_injection.kill_point import BROKER, KILL_POINT_ENV, MODULE, KillPoint, hit_file
from kit.fault_injection.killable_operations import LONG, OPERATIONS, SHORT, choose_kill_point
from kit.harnesses import bucket
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.paths import TESTS
from kit.servers.daemon import Daemon, StartupFailed
from kit.workloads.verifiable_clients import Ledger, VerifiableConsumer, VerifiableProducer
from tierd.base.errors import TierdError
from tierd.cli.common.control_client import send_request

KEPT_BYTES = 2 * 1024 * 1024
GONE_RECORDS, GONE_BYTES = 1_500, 1_000
HIT_S = 20.0
ANYTIME = "anytime"
"""A kill at a random time instead of at a kill point."""
SETTINGS = {
    "segment.bytes": "1MiB",
    f"topics.{SHORT}.retention.bytes": str(KEPT_BYTES),
    f"topics.{SHORT}.local.retention.bytes": "1MiB",
    "file.delete.delay.ms": "0",
    "tierd.delete.delay.ms": "0",
    "offsets.topic.num.partitions": "4",
    "log.retention.check.interval.ms": "300ms",
    "remote.head.interval.ms": "200ms",
    "remote.request.timeout.ms": "200ms",  # the objects of an interrupted upload may be deleted after ten times this
}


@dataclass
class KillRounds:
    """One tierd across many kills, its clients, and the record of what was acknowledged."""

    work_dir: Path
    remote_bucket: BucketFixture
    seed: int
    report: Callable[[str], None]
    settings: dict[str, str] = field(default_factory=dict)
    ledgers: dict[str, Ledger] = field(default_factory=dict)
    kills: Counter[str] = field(default_factory=Counter)
    """The number of kills during each operation."""
    pending_deletion: set[str] = field(default_factory=set)
    """Topics whose deletion was requested but not yet confirmed."""

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.kill_point_file = self.work_dir / "kill-point.json"
        given = SETTINGS | self.remote_bucket.settings | self.settings
        sets = [word for pair in given.items() for word in ("--set", "=".join(pair))]
        env = {KILL_POINT_ENV: str(self.kill_point_file), "PYTHONPATH": str(TESTS)} | self.remote_bucket.env
        self.daemon = Daemon(
            self.work_dir / "data", self.remote_bucket.url, None, sets, env, program=("-m", MODULE), warm=True
        )
        self.ledgers = {LONG: Ledger(LONG, 1_000), SHORT: Ledger(SHORT, 1_000)}
        self._pause = threading.Event()
        self._background = threading.Thread()

    # --- the rounds --------------------------------------------------------------------------------------------------
    def run(self, rounds: int) -> KillRounds:
        """Kill tierd *rounds* times, about equally often in each operation, then check the invariants and stop it."""
        operations = [*OPERATIONS, ANYTIME]
        order = [operations[n % len(operations)] for n in range(rounds)]
        self.rng.shuffle(order)
        try:
            self.daemon.start()
            for topic in (LONG, SHORT):
                self.create(topic)
            self._run_rounds(order)
            checker = InvariantChecker(self.daemon, self.remote_bucket)
            checker.check_no_data_loss(self.ledgers.values(), kept_bytes={SHORT: KEPT_BYTES})
            checker.check_no_leftovers("gone-")
            assert self.daemon.stop() == 0
            self.daemon.start()
            checker.check_topic(self.ledgers[LONG])
            assert self.daemon.stop() == 0
        finally:
            self.daemon.kill()
        return self

    def _run_rounds(self, order: list[str]) -> None:
        follower = VerifiableConsumer(self.daemon.address, self.ledgers[LONG], "followers")
        writer = VerifiableProducer(self.daemon.address, list(self.ledgers.values()))
        try:
            for number, operation in enumerate(order):
                committed_before = self.ledgers[LONG].committed
                how = self._round(number, operation)
                writer.wait_for_ack()
                self.kills[operation] += 1
                acknowledged = sum(len(ledger.acknowledged) for ledger in self.ledgers.values())
                self.report(f"round {number + 1}/{len(order)}: {operation}: {how}; {acknowledged} acknowledged")
                for ledger in self.ledgers.values():
                    assert not ledger.failed, ledger.failed[:3]
                committed_now = traffic.committed_confluent(self.daemon.address, LONG, follower.group)
                assert max(committed_now, 0) >= committed_before, (
                    f"the group went back from {committed_before} to {committed_now}"
                )
                if self.rng.random() < 0.3:  # otherwise the client survives several kills
                    writer.finish()
                    writer = VerifiableProducer(self.daemon.address, list(self.ledgers.values()))
                if self.rng.random() < 0.15:
                    follower.finish()
                    follower = VerifiableConsumer(self.daemon.address, self.ledgers[LONG], "followers")
        finally:
            writer.finish()
            follower.finish()
        for ledger in self.ledgers.values():
            assert not ledger.failed, ledger.failed[:3]

    def _round(self, number: int, operation: str) -> str:
        """Kill during *operation*, restart, and return a description of where the kill occurred."""
        if operation == ANYTIME:
            return self._any_time()
        kill_point = choose_kill_point(operation, self.rng, in_folder=self.remote_bucket.folder is not None)
        tries = range(kill_point.nth, 0, -1) if kill_point.nth < 4 else (kill_point.nth, kill_point.nth // 2, 2, 1)
        for attempt, nth in enumerate(tries):
            self.kill_point_file.unlink(missing_ok=True)  # a previous kill point that was never reached
            topic = f"gone-{number * 10 + attempt}"
            if operation == "delete":
                self.create(topic)
                traffic.produce_confluent(self.daemon.address, topic, self._records_of(topic))
                until("the tierer is back and copies it", lambda: self.run_command("copy", wait=True, roll=True))
            kill_point = KillPoint(
                role=kill_point.role, step=kill_point.step, nth=nth, after=kill_point.after, victims=kill_point.victims
            )
            kill_point.arm(self.kill_point_file)
            if self._drive(operation, topic):
                break
        else:
            raise AssertionError(f"{operation} never reached {kill_point}")
        hit = hit_file(self.kill_point_file).read_text()
        if BROKER in kill_point.victims:
            self._start_again()
        if operation in ("create", "delete"):
            self._check_intact_or_deleted(topic)
        return f"{' and '.join(kill_point.victims)} killed {hit.replace(str(self.work_dir), '')}"

    def _any_time(self) -> str:
        threading.Thread(target=self.run_command, args=("copy",), kwargs={"roll": True}, daemon=True).start()
        after_s = self.rng.uniform(0, 1)
        self._pause.wait(after_s)
        self.daemon.kill()
        self._start_again()
        return f"broker killed after {after_s:.2f} s"

    def _start_again(self) -> None:
        self.daemon.kill()
        self.daemon.start()

    # --- triggering each operation -----------------------------------------------------------------------------------
    def _drive(self, operation: str, topic: str) -> bool:
        """Perform the operation until the kill point is hit. Return False if it never is."""
        if operation == "start":
            return self._die_starting()
        if operation == "tierer restart":
            for pid in self.daemon.tierer_pids():
                kill(pid, signal.SIGKILL)
        if operation == "create":
            self._run_in_background(lambda: self.create(topic))
        if operation == "delete":
            self.pending_deletion.add(topic)
            self._run_in_background(lambda: self.delete(topic))
        for _ in range(int(HIT_S * 10)):
            if hit_file(self.kill_point_file).exists():
                return True
            if operation in ("roll", "copy", "evict"):
                self.run_command(
                    "copy", wait=operation == "evict", roll=True, timeout_ms=5_000 if operation == "evict" else None
                )
            if operation == "evict":
                self.run_command("evict")
            self._pause.wait(0.1)
        return False

    def _die_starting(self) -> bool:
        self.daemon.kill()
        try:
            self.daemon.start()
        except StartupFailed:
            if hit_file(self.kill_point_file).exists():
                return True
            raise
        self._pause.wait(1)  # work that starts with the listener is part of startup too
        return hit_file(self.kill_point_file).exists()

    def run_command(self, command: str, **arguments: object) -> bool:
        """Send a control command and return whether it succeeded. tierd may be killed before it replies."""
        try:
            return send_request(self.work_dir / "data.tierd" / "control.sock", command, **arguments).exit == 0
        except TierdError, OSError:
            self._pause.wait(0.05)
            return False

    def _run_in_background(self, work: Callable[[], None]) -> None:
        """Run *work*, whose response may be lost when the broker is killed."""
        self._background = threading.Thread(target=_ignore_kafka_errors, args=(work,))
        self._background.start()
        while self._background.is_alive() and not hit_file(self.kill_point_file).exists():
            self._background.join(0.05)

    def create(self, topic: str) -> None:
        admin = self._admin()
        admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(30)

    def delete(self, topic: str) -> None:
        admin = self._admin()
        admin.delete_topics([topic])[topic].result(30)

    def topics(self) -> set[str]:
        return set(self._admin().list_topics(timeout=30).topics)

    def _admin(self) -> AdminClient:
        return AdminClient({"bootstrap.servers": self.daemon.address, "log_level": 0})

    @staticmethod
    def _records_of(topic: str) -> list[traffic.Message]:
        return list(traffic.stream(topic, 0, GONE_RECORDS, GONE_BYTES))

    def _check_intact_or_deleted(self, topic: str) -> None:
        """Check that, after a kill during its creation or deletion, a topic is either fully usable or absent."""
        self._background.join()  # the client may retry against the restarted broker
        deleting = topic in self.pending_deletion
        if topic in self.topics():
            if not deleting:
                traffic.produce_confluent(self.daemon.address, topic, self._records_of(topic))
            got = traffic.consume_confluent(self.daemon.address, topic, 0, GONE_RECORDS)
            assert traffic.digest(got) == traffic.digest(self._records_of(topic)), topic
            self.pending_deletion.add(topic)
            self.delete(topic)
        assert topic not in self.topics()


def _ignore_kafka_errors(work: Callable[[], None]) -> None:
    try:
        work()
    except confluent_kafka.KafkaException:
        return  # the response was lost with the broker


def kill_rounds(
    work_dir: Path,
    rounds: int,
    seed: int,
    report: Callable[[str], None],
    *,
    remote_bucket: BucketFixture | None = None,
    settings: dict[str, str] | None = None,
) -> KillRounds:
    """Run the kill rounds, by default with a directory bucket, and check the invariants at the end."""
    return KillRounds(
        work_dir, remote_bucket or bucket.in_folder(work_dir / "bucket"), seed, report, settings or {}
    ).run(rounds)
