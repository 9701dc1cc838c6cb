"""Runs producers, consumers and uploads against an S3 server that injects faults, then checks the invariants."""

import bisect
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import confluent_kafka

from kit.checkers.invariants import InvariantChecker
from kit.clients import traffic
from kit.fault_injection.s3_fault_plan import FaultPlan
from kit.fault_injection.s3_proxy import S3FaultProxy, s3_fault_proxy
from kit.harnesses import bucket, daemon_ops
from kit.harnesses.bucket import BucketFixture, in_s3
from kit.servers.daemon import Daemon
from kit.servers.seaweedfs import SeaweedServer
from kit.workloads.verifiable_clients import Ledger, VerifiableConsumer, VerifiableProducer
from tierd.base.ids import Uuid
from tierd.cli.common.control_client import send_request

SMALL, LARGE = ("bad-0", "bad-1", "bad-2"), "bad-large"
GONE = "gone-0"
SETTINGS = {
    "internal.segment.bytes": "40KiB",
    f"topics.{LARGE}.internal.segment.bytes": "6800KiB",  # uploaded in several parts
    "remote.part.bytes": "5MiB",
    "local.retention.bytes": "64KiB",
    "log.retention.check.interval.ms": "200ms",
    "file.delete.delay.ms": "0",
    "tierd.delete.delay.ms": "0",
    "offsets.topic.num.partitions": "2",
    "remote.head.interval.ms": "100ms",
    "remote.request.timeout.ms": "2s",  # a busy machine can take a second
    "remote.retry.max.ms": "200ms",
    "remote.copy.threads": "8",
    "remote.cache.bytes": "64MiB",
    "remote.read.ahead": "2",
    "remote.sweep.interval.ms": "0",
}
LIMIT_S = 3_600
_START_S = 300
"""Startup scans the bucket through the proxy, which may be injecting faults."""
_REST_S = 0.25
_LATER = timedelta(hours=50)
"""Longer than the sweep's minimum age, plus the delay that a wrong Date can add to deleting a failed upload."""
_ROTATED_EVERY = 150
"""The number of faults between credential rotations."""


class Reader:
    """Repeatedly reads a topic from its start and compares each record with the one that was written."""

    def __init__(self, address: str, ledger: Ledger, seed: int) -> None:
        self.passes = 0
        self.records = 0
        self._ledger = ledger
        self._random = random.Random(seed)
        self._stop = threading.Event()
        self._consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": address,
                "group.id": f"reads-{ledger.topic}",
                "enable.auto.commit": False,
                "fetch.wait.max.ms": 50,
                "fetch.error.backoff.ms": 50,
                "log_level": 0,
            }
        )
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._stop.is_set() and not self._ledger.failed:
                self._pass()
        finally:
            self._consumer.close()

    def _pass(self) -> None:
        """Read from the first record to the last one that was acknowledged when the pass started."""
        stop = max(self._ledger.acknowledged.values(), default=-1) + 1
        self._consumer.assign([confluent_kafka.TopicPartition(self._ledger.topic, 0, 0)])
        times: list[int] = []
        while len(times) < stop and not self._stop.is_set() and not self._ledger.failed:
            for m in self._consumer.consume(500, timeout=0.2):
                error = m.error()
                if error is None:
                    self._compare(m, len(times))
                    times.append(m.timestamp()[1])
                elif error.code() in _FORBIDDEN_ERRORS:
                    self._ledger.failed.append(f"a reader of {self._ledger.topic} at {len(times)}: {error}")
        self.records += len(times)
        if times:
            self.passes += 1
            self._check_timestamp_lookup(self._random.choice(times), times)
        self._stop.wait(0.2)

    def _compare(self, m: confluent_kafka.Message, offset: int) -> None:
        key, value = m.key() or b"", m.value()
        number = int(key.rpartition(b"-")[2] or -1)
        if m.offset() != offset:
            self._ledger.failed.append(f"a reader of {self._ledger.topic} got {m.offset()}, {offset} was next")
        elif number < 0 or value != self._ledger.message(number).value:
            self._ledger.failed.append(f"a reader of {self._ledger.topic} got another record at {offset}")

    def _check_timestamp_lookup(self, time_ms: int, times: list[int]) -> None:
        """Check a timestamp lookup. Timestamps ascend, because there is a single producer."""
        partition = confluent_kafka.TopicPartition(self._ledger.topic, 0, time_ms)
        try:
            (found,) = self._consumer.offsets_for_times([partition], timeout=10)
        except confluent_kafka.KafkaException:
            return  # the bucket is unavailable, and tierd reports that
        right = bisect.bisect_left(times, time_ms)
        if found.error is None and found.offset != right:
            self._ledger.failed.append(
                f"{self._ledger.topic}: {time_ms} is at {right}, but the lookup returned {found.offset}"
            )

    def finish(self) -> None:
        self._stop.set()
        self._thread.join(60)
        assert not self._thread.is_alive(), "the reader did not end"


_FORBIDDEN_ERRORS = frozenset(
    {confluent_kafka.KafkaError.OFFSET_OUT_OF_RANGE, confluent_kafka.KafkaError._AUTO_OFFSET_RESET}
)
"""Errors that a consumer of existing offsets must never receive, whatever the faults."""


@dataclass
class S3FaultRun:
    """A tierd behind the fault proxy, its clients, and the record of what was acknowledged."""

    work_dir: Path
    server: SeaweedServer
    plan: FaultPlan
    report: Callable[[str], None]
    settings: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.remote_bucket: BucketFixture = in_s3(
            self.server, self.work_dir.name.replace("_", "-").lower()[:40] or "bad"
        )
        self.ledgers = {topic: Ledger(topic, 1_000) for topic in SMALL} | {LARGE: Ledger(LARGE, 20_000)}
        self._pause = threading.Event()

    def run(self) -> S3FaultRun:
        """Run until all faults of the plan have occurred, then check the invariants."""
        with s3_fault_proxy(self.server.endpoint, self.plan) as proxy:
            daemon = self._daemon(proxy)
            try:
                daemon.start(timeout_s=_START_S)
                for topic in self.ledgers:
                    daemon_ops.create(daemon, topic)
                self._run_clients(daemon, proxy)
                self.plan.stop()
                self._check_invariants(daemon, proxy)
                assert daemon.stop() == 0
            finally:
                daemon.kill()
        return self

    def _daemon(self, proxy: S3FaultProxy) -> Daemon:
        credentials = self.work_dir / "credentials"
        proxy.rotate(credentials)
        given = SETTINGS | self.remote_bucket.settings | {"remote.s3.endpoint": proxy.endpoint} | self.settings
        sets = [word for pair in given.items() for word in ("--set", "=".join(pair))]
        env = {"AWS_SHARED_CREDENTIALS_FILE": str(credentials), "AWS_EC2_METADATA_DISABLED": "true"}
        return Daemon(self.work_dir / "data", self.remote_bucket.url, None, sets, env)

    def _run_clients(self, daemon: Daemon, proxy: S3FaultProxy) -> None:
        ledgers = list(self.ledgers.values())
        writer = VerifiableProducer(daemon.address, ledgers, _REST_S)
        follower = VerifiableConsumer(daemon.address, ledgers[0], "followers")
        readers = [Reader(daemon.address, ledger, number) for number, ledger in enumerate(ledgers[-2:])]
        rotated = 0
        try:
            self._create_and_delete_topic(daemon)
            for turn in range(LIMIT_S * 10):
                if self.plan.exhausted or any(ledger.failed for ledger in ledgers):
                    break
                self._pause.wait(0.1)
                if self.plan.done.total() // _ROTATED_EVERY > rotated:
                    rotated += 1
                    proxy.rotate(self.work_dir / "credentials")
                if turn % 100 == 99:
                    self.report(self.plan.summary())
        finally:
            writer.finish()
            follower.finish()
            for reader in readers:
                reader.finish()
        for ledger in ledgers:
            assert not ledger.failed, ledger.failed[:3]
        self.report(
            f"{self.plan.summary()}; {sum(one.passes for one in readers)} passes, "
            f"{sum(one.records for one in readers)} records read, "
            f"{sum(len(one.acknowledged) for one in ledgers)} acknowledged, {rotated} rotations"
        )

    def _create_and_delete_topic(self, daemon: Daemon) -> None:
        """Create a topic and delete it as soon as one of its segments is in the bucket."""
        daemon_ops.create(daemon, GONE, internal_segment_bytes="40000")
        traffic.produce_confluent(daemon.address, GONE, traffic.stream(GONE, 0, 200, 1_000), **{"batch.size": 16_384})
        daemon_ops.until(
            f"a copy of {GONE}", lambda: any(self.remote_bucket.glob(f"{GONE}-*.rsm-manifest")), timeout_s=LIMIT_S
        )
        daemon_ops.delete(daemon, GONE)
        self.report(f"{GONE} was deleted after {self.plan.done.total()} faults")

    def _sweep(self, daemon: Daemon, proxy: S3FaultProxy) -> None:
        """Check that the sweep keeps objects and uploads from late requests at first, and deletes them two days
        later."""
        store, needed = self.remote_bucket.bucket.store, self.remote_bucket.glob("bad-*.rsm-manifest")
        late = [f"{needed[0].rpartition('/')[0]}/{0:020d}-{Uuid(byte * 16)}.log" for byte in (b"a", b"b")]
        self.remote_bucket.put(late[0], b"late")
        store.begin_upload(late[1])
        store.begin_upload(needed[0].replace(".rsm-manifest", ".log"))  # as if its response was lost
        send_request(daemon.control, "sweep")
        assert len(bucket.find_orphans(self.remote_bucket, daemon_ops.state_dir_of(daemon))) == len(late)
        assert daemon.stop() == 0
        proxy.date_offset, daemon.env["CLOCK_SKEW_S"] = _LATER, f"{_LATER.total_seconds():.0f}"
        (daemon_ops.state_dir_of(daemon) / "clock.json").unlink()  # a server on this host cannot confirm the jump
        daemon.start(timeout_s=_START_S)
        swept = send_request(daemon.control, "sweep")
        assert (swept.exit, swept.result["deleted"]) == (0, swept.result["found"]), swept
        assert {one["keys"][0] for one in swept.result["leftovers"]} >= set(late), swept
        daemon_ops.until(
            "no upload is left", lambda: not list(store.list_uploads(self.remote_bucket.bucket.keys.prefix))
        )

    def _check_invariants(self, daemon: Daemon, proxy: S3FaultProxy) -> None:
        checker = InvariantChecker(daemon, self.remote_bucket)
        checker.check_no_data_loss(self.ledgers.values(), kept_bytes={})
        checker.check_no_orphans()
        self._sweep(daemon, proxy)
        checker.check_no_leftovers(GONE)
        sets = daemon.extra
        checked = daemon.run_command("verify", "--deep", "--json", "--remote", self.remote_bucket.url, *sets)
        assert '"verdict": "OK"' in checked.stdout, checked.stdout[:2000]
