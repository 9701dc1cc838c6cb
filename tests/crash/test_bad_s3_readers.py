"""Who has nothing but the bucket, and a bad S3 before it: archive, restore and `serve --recover` give what the owner
gave, of encrypted segments with transactions."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from kit import tiers, transactions, trial
from kit.archived import ArchiveDaemon
from kit.bad_s3 import bad_s3
from kit.bucket import Remotely
from kit.cli import tierd
from kit.daemon import Daemon, DidNotStart, running
from kit.faults import Plan
from kit.weed import Weed
from tierd.base.exit_codes import Exit
from tierd.cli.main import run

pytestmark = [pytest.mark.full, pytest.mark.e2e, pytest.mark.s3]

TOPIC = "paid"
SEGMENTS = 6
SHARE = 0.3
QUICK = {"remote.request.timeout.ms": "2s", "remote.retry.max.ms": "200ms"}

Seen = list[list[tuple[int, int, bytes]]]


def seen_at(daemon: Daemon) -> Seen:
    """At both isolation levels."""
    return [transactions.read(daemon.address, TOPIC, committed=committed) for committed in (True, False)]


def logs(data: Path) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(data.glob(f"{TOPIC}-0/*.log")))


@dataclass(frozen=True, slots=True)
class Left:
    """By an owner that has stopped."""

    there: Remotely
    data: Path
    seen: Seen


@pytest.fixture(scope="module")
def left(tmp_path_factory: pytest.TempPathFactory, weed_bucket: Remotely) -> Left:
    """Each segment has a committed transaction and an aborted one."""
    place = tmp_path_factory.mktemp("owner")
    assert run(["keys", "add", str(place / "key.pem")]) == 0
    sealed = {"remote.encryption.key.files": str(place / "key.pem"), "remote.encryption.key.active": "key"}
    there = replace(weed_bucket.below("bad-readers"), settings=weed_bucket.settings | sealed | QUICK)
    with running(place / "data", there.url, *there.sets, *transactions.SMALL, env=there.env) as owner:
        tiers.create(owner, TOPIC, local_retention_ms="-1")
        writer = transactions.producer(owner.address, "payer")
        for number in range(2 * SEGMENTS):
            transactions.write(writer, TOPIC, [b"secret %d" % number] * 5, commit=number % 2 == 0)
            if number % 2:
                until_end(owner, 6 * (number + 1))
                tiers.copy(owner, roll=True)
        seen = seen_at(owner)
        assert owner.stop() == 0
    assert [len(rows) for rows in seen] == [5 * SEGMENTS, 10 * SEGMENTS]
    assert [b"secret" in there.bucket.store.get(key) for key in there.named("*.log")] == [False] * SEGMENTS
    return Left(there, owner.data, seen)


def until_end(daemon: Daemon, end: int) -> None:
    """A marker follows the answer to its transaction's end."""
    tiers.until("the marker", lambda: daemon.partition(TOPIC)["log_end"] == end)


@pytest.fixture
def badly(left: Left, weed_server: Weed, monkeypatch: pytest.MonkeyPatch) -> Iterator[Remotely]:
    for name, value in left.there.env.items():
        monkeypatch.setenv(name, value)
    plan = Plan(seed=1, share=SHARE, most=40)
    with bad_s3(weed_server.endpoint, plan) as bad:
        yield left.there.through(bad.endpoint)
    print(plan.words())
    assert plan.done.total() > 0


@contextmanager
def supervised(daemon: Daemon) -> Iterator[None]:
    """Started again as long as it ends with the bucket at fault; the plan's faults come to an end."""

    def starts() -> bool:
        try:
            daemon.start()
        except DidNotStart as error:
            if error.exit_code != Exit.BUCKET_SILENT:
                raise
            return False
        return True

    try:
        tiers.until("a start", starts, timeout_s=trial.WAIT_S)
        yield
    finally:
        daemon.kill()


def test_an_archive(tmp_path: Path, left: Left, badly: Remotely) -> None:
    archive = ArchiveDaemon(tmp_path / "archive", badly.url, tmp_path / "state", badly.sets)
    with badly.only_read(), supervised(archive):
        assert seen_at(archive) == left.seen


def test_a_restore(tmp_path: Path, capsys: pytest.CaptureFixture[str], left: Left, badly: Remotely) -> None:
    """It may give up and say that the bucket is at fault; then the same command goes on."""
    words = ["restore", "--remote", badly.url, *badly.sets, "--to", str(tmp_path / "data")]
    with badly.only_read():
        while (ended := tierd(capsys, *words)).code == Exit.BUCKET_SILENT:
            pass
    assert ended.code == 0, ended
    assert logs(tmp_path / "data") == logs(left.data)
    with running(tmp_path / "data") as restored:
        assert seen_at(restored) == left.seen


def test_a_new_host(tmp_path: Path, left: Left, badly: Remotely) -> None:
    """What it writes is not copied: the bucket keeps the records that the other tests expect."""
    host = Daemon(tmp_path / "data", badly.url, extra=(*badly.sets, *transactions.SMALL, "--recover", "--take-over"))
    with supervised(host):
        assert seen_at(host) == left.seen
        end = 12 * SEGMENTS
        transactions.write(transactions.producer(host.address, "payer"), TOPIC, [b"more"], commit=True)
        until_end(host, end + 2)
        assert seen_at(host) == [[*rows, (0, end, b"more")] for rows in left.seen]
