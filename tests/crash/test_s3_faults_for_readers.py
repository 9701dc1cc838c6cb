"""Under injected S3 faults, archive mode, restore and `serve --recover` return the same encrypted, transactional
records as the original daemon."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from kit.clients import transactions
from kit.fault_injection.s3_fault_plan import FaultPlan
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.cli import tierd
from kit.servers.archive_daemon import ArchiveDaemon
from kit.servers.daemon import ANONYMOUS, Daemon, StartupFailed, running
from kit.servers.seaweedfs import SeaweedServer
from kit.workloads import cluster_workload
from tierd.base.errors import Exit
from tierd.cli.main import run

pytestmark = [pytest.mark.full, pytest.mark.e2e, pytest.mark.s3]

TOPIC = "paid"
SEGMENTS = 6
SHARE = 0.3
QUICK = {"remote.request.timeout.ms": "2s", "remote.retry.max.ms": "200ms"}

Seen = list[list[tuple[int, int, bytes]]]


def seen_at(daemon: Daemon) -> Seen:
    """Return the records at both isolation levels."""
    return [transactions.read(daemon.address, TOPIC, committed=committed) for committed in (True, False)]


def logs(data: Path) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(data.glob(f"{TOPIC}-0/*.log")))


@dataclass(frozen=True, slots=True)
class Source:
    """The bucket, data directory and records that a stopped daemon has left."""

    remote: BucketFixture
    data: Path
    seen: Seen


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory, weed_bucket: BucketFixture) -> Source:
    """Each segment has a committed transaction and an aborted one."""
    place = tmp_path_factory.mktemp("owner")
    assert run(["keys", "add", str(place / "key.pem")]) == 0
    sealed = {"remote.encryption.key.files": str(place / "key.pem"), "remote.encryption.key.active": "key"}
    remote = replace(weed_bucket.with_prefix("bad-readers"), settings=weed_bucket.settings | sealed | QUICK)
    with running(place / "data", remote.url, *remote.set_args, *transactions.SMALL, env=remote.env) as owner:
        daemon_ops.create(owner, TOPIC, local_retention_ms="-1")
        writer = transactions.producer(owner.address, "payer")
        for number in range(2 * SEGMENTS):
            transactions.write(writer, TOPIC, [b"secret %d" % number] * 5, commit=number % 2 == 0)
            if number % 2:
                until_end(owner, 6 * (number + 1))
                daemon_ops.copy(owner, roll=True)
        seen = seen_at(owner)
        assert owner.stop() == 0
    assert [len(rows) for rows in seen] == [5 * SEGMENTS, 10 * SEGMENTS]
    assert [b"secret" in remote.bucket.store.get(key) for key in remote.glob("*.log")] == [False] * SEGMENTS
    return Source(remote, owner.data, seen)


def until_end(daemon: Daemon, end: int) -> None:
    """Wait for the marker, which is written after the EndTxn response."""
    daemon_ops.until("the marker", lambda: daemon.partition(TOPIC)["log_end"] == end)


@pytest.fixture
def faulty_bucket(
    source: Source, weed_server: SeaweedServer, monkeypatch: pytest.MonkeyPatch
) -> Iterator[BucketFixture]:
    for name, value in source.remote.env.items():
        monkeypatch.setenv(name, value)
    plan = FaultPlan(seed=1, share=SHARE, max_faults=40)
    with s3_fault_proxy(weed_server.endpoint, plan) as bad:
        yield source.remote.via_proxy(bad.endpoint)
    print(plan.summary())
    assert plan.done.total() > 0


@contextmanager
def supervised(daemon: Daemon) -> Iterator[None]:
    """Restart the daemon while it exits because of the bucket. The number of injected faults is finite."""

    def starts() -> bool:
        try:
            daemon.start()
        except StartupFailed as error:
            if error.exit_code != Exit.BUCKET_SILENT:
                raise
            return False
        return True

    try:
        daemon_ops.until("a start", starts, timeout_s=cluster_workload.WAIT_S)
        yield
    finally:
        daemon.kill()


def test_archive_mode_serves_the_same_records(tmp_path: Path, source: Source, faulty_bucket: BucketFixture) -> None:
    extra = [*faulty_bucket.set_args, ANONYMOUS]
    archive = ArchiveDaemon(tmp_path / "archive", faulty_bucket.url, tmp_path / "state", extra)
    with faulty_bucket.assert_unchanged(), supervised(archive):
        assert seen_at(archive) == source.seen


def test_restore_recreates_the_same_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], source: Source, faulty_bucket: BucketFixture
) -> None:
    """A restore that fails because of the bucket resumes when the command is repeated."""
    words = ["restore", "--remote", faulty_bucket.url, *faulty_bucket.set_args, "--to", str(tmp_path / "data")]
    with faulty_bucket.assert_unchanged():
        while (ended := tierd(capsys, *words)).code == Exit.BUCKET_SILENT:
            pass
    assert ended.code == 0, ended
    assert logs(tmp_path / "data") == logs(source.data)
    with running(tmp_path / "data") as restored:
        assert seen_at(restored) == source.seen


def test_recovered_host_serves_the_same_records_and_accepts_writes(
    tmp_path: Path, source: Source, faulty_bucket: BucketFixture
) -> None:
    """Its new records are not uploaded, so the bucket stays as the other tests expect it."""
    host = Daemon(
        tmp_path / "data",
        faulty_bucket.url,
        extra=(*faulty_bucket.set_args, *transactions.SMALL, "--recover", "--take-over"),
    )
    with supervised(host):
        assert seen_at(host) == source.seen
        end = 12 * SEGMENTS
        transactions.write(transactions.producer(host.address, "payer"), TOPIC, [b"more"], commit=True)
        until_end(host, end + 2)
        assert seen_at(host) == [[*rows, (0, end, b"more")] for rows in source.seen]
