"""`--take-over`, and startup from a disk that is behind the bucket."""

import json
import shlex
import shutil
import sys
import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from broker.client import batch
from e2e.disks import connect
from kit.clients import traffic
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import Daemon, StartupFailed, running
from kit.servers.seaweedfs import SeaweedServer
from tierd.cli.common.control_client import DaemonExited
from tierd.protocol.codes import ErrorCode

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1", "--set", "remote.s3.region=us-east-1")
HEALTH = ("--set", "http.address=127.0.0.1:0")


def with_take_over(daemon: Daemon) -> Daemon:
    """Return the same daemon with `--take-over` added."""
    return Daemon(daemon.data, daemon.remote, daemon.state, (*daemon.extra, "--take-over"), daemon.env)


def test_clone_takes_over_and_the_previous_owner_is_fenced(tmp_path: Path) -> None:
    remote = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", remote, *SMALL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 2)
        tierd.stop()
        for name in ("data", "data.tierd"):
            shutil.copytree(tmp_path / name, tmp_path / "copy" / name)
        tierd.start()
        sent += daemon_ops.fill(tierd, "t", 2, start=len(sent))
        daemon_ops.copy(tierd, roll=True)
        copy = Daemon(tmp_path / "copy" / "data", remote, None, SMALL)
        assert "--take-over" in daemon_ops.expect_startup_refused(copy)
        taker = with_take_over(copy)
        try:
            taker.start()
            output = taker.log.read_text()
            assert "taking over the archive" in output
            assert "epoch 1" in output, "the log names the previous claim"
            assert tierd.run_command("evict", expect=5).returncode == 5
            assert tierd.status()["claim"] == "lost"
            assert "fenced: another instance has claimed the bucket; closing listeners" in tierd.log.read_text()
            assert tierd.stop() == 0
            daemon_ops.read_back(taker, "t", sent)
            sent += daemon_ops.fill(taker, "t", 1, start=len(sent))
            daemon_ops.copy(taker, roll=True)
            daemon_ops.evict(taker)
            daemon_ops.read_back(taker, "t", sent)
            assert taker.stop() == 0
        finally:
            taker.kill()
        assert "claimed by another data directory" in daemon_ops.expect_startup_refused(
            Daemon(tierd.data, remote, None, SMALL)
        )
        with running(copy.data, remote, *SMALL) as again:  # from now on it is the owner
            daemon_ops.read_back(again, "t", sent)


@pytest.mark.parametrize("has_topics", [True, False])
def test_advice_of_a_fenced_daemon_works_as_typed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_topics: bool
) -> None:
    remote = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "data", remote, *SMALL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 1) if has_topics else []
        daemon_ops.copy(tierd, roll=True)
        with running(tmp_path / "other", remote, *SMALL, "--recover", "--take-over") as other:
            assert other.stop() == 0
        daemon_ops.until("the daemon is fenced", lambda: tierd.status()["claim"] == "lost")
        (reason,) = (reason for reason in tierd.status()["conditions"] if "another owner" in reason)
        words = shlex.split(reason.split("`")[-2])
        assert tierd.stop() == 0
        monkeypatch.setattr(tierd, "command", lambda: [sys.executable, "-m", *words])
        assert tierd.start().status()["claim"] == "held"
        if has_topics:
            daemon_ops.read_back(tierd, "t", sent)


@pytest.mark.full
def test_takeover_requires_a_reachable_bucket(tmp_path: Path) -> None:
    sets = ("--set", "remote.s3.endpoint=http://127.0.0.1:9")
    env = {"AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "y"}
    daemon = Daemon(tmp_path / "data", "s3://nobody/tier/", None, sets, env)
    assert "no partitions in" in daemon_ops.expect_startup_refused(with_take_over(daemon))
    try:
        daemon.start()
        assert traffic.produce_one(daemon.address, "t") is None
        daemon.stop()
    finally:
        daemon.kill()
    with pytest.raises(StartupFailed) as caught:
        with_take_over(daemon).start()
    assert caught.value.exit_code == 5
    assert "cannot take over" in caught.value.output


def _replace_contents(target: Path, source: Path) -> None:
    """Replace the contents of *target* with those of *source*, keeping the directory's inode."""
    for path in target.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(source, target, dirs_exist_ok=True)


def _holds_claim(tierd: Daemon) -> bool:
    """An outdated daemon repeats its startup, which interrupts a request."""
    with suppress(DaemonExited):
        return tierd.status()["claim"] == "held"
    return False


@pytest.mark.s3
@pytest.mark.parametrize("catalog", [pytest.param("lost", marks=pytest.mark.full), "kept"])
def test_stale_disk_rejects_writes_until_the_bucket_is_reachable(
    tmp_path: Path, catalog: str, weed_server: SeaweedServer, s3_link: TcpProxy
) -> None:
    remote_bucket = bucket.in_s3(weed_server, f"fallen-behind-{uuid.uuid4().hex}")
    sets = (*SMALL, *HEALTH, "--set", f"remote.s3.endpoint={s3_link.endpoint}")
    with running(tmp_path / "data", remote_bucket.url, *sets, env=remote_bucket.env) as tierd:
        sent = daemon_ops.fill(tierd, "t", 2)
        tierd.stop()
        shutil.copytree(tmp_path / "data", tmp_path / "older")
        tierd.start()
        sent += daemon_ops.fill(tierd, "t", 2, start=len(sent))
        daemon_ops.copy(tierd, roll=True)
        tierd.stop()
        _replace_contents(tmp_path / "data", tmp_path / "older")
        for stale in (tmp_path / "data.tierd").glob("catalog.sqlite*") if catalog == "lost" else ():
            stale.unlink()
        s3_link.cut()
        tierd.start()
        assert tierd.status()["claim"] == "pending"
        with connect(tierd) as client:
            codes = {client.produce("t", batch()).error_code, client.fetch("t", 0).error_code}
        assert codes == {ErrorCode.NOT_LEADER_OR_FOLLOWER}
        health = json.loads(daemon_ops.http(tierd, "/health"))
        assert "t-0: is not served until the bucket is reachable" in str(health["reasons"])
        assert traffic.produce_one(tierd.address, "new") is None, "a new topic cannot be behind the bucket"
        s3_link.restore()
        daemon_ops.until("the claim is held", lambda: _holds_claim(tierd))
        daemon_ops.until("the log end matches the bucket", lambda: tierd.partition("t")["log_end"] == len(sent))
        sent += daemon_ops.fill(tierd, "t", 1, start=len(sent))
        daemon_ops.read_back(tierd, "t", sent)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        daemon_ops.read_back(tierd, "t", sent)
        assert tierd.stop() == 0


@pytest.mark.full
@pytest.mark.s3
def test_divergent_records_are_quarantined_and_reported_at_the_next_start(
    tmp_path: Path, weed_server: SeaweedServer, s3_link: TcpProxy
) -> None:
    remote_bucket = bucket.in_s3(weed_server, "two-histories")
    sets = (*SMALL, "--set", f"remote.s3.endpoint={s3_link.endpoint}")
    with running(tmp_path / "data", remote_bucket.url, *sets, env=remote_bucket.env) as tierd:
        sent = daemon_ops.fill(tierd, "t", 2)
        daemon_ops.copy(tierd, roll=True)
        tierd.stop()
        for name in ("data", "data.tierd"):
            shutil.copytree(tmp_path / name, tmp_path / "older" / name)
        tierd.start()
        first = len(sent)
        sent += daemon_ops.fill(tierd, "t", 2, start=len(sent))
        daemon_ops.copy(tierd, roll=True)
        tierd.stop()
        for name in ("data", "data.tierd"):  # restore both from a backup during an outage
            _replace_contents(tmp_path / name, tmp_path / "older" / name)
        tierd.forget_runtime_files()
        s3_link.cut()
        tierd.start()
        traffic.produce_confluent(tierd.address, "t", traffic.stream("strange", first, first + 20, 100))
        tierd.stop()
        s3_link.restore()
        for _ in range(2):
            tierd.start()
            assert [problem["offsets"] for problem in tierd.status()["problems"]] == [[first, first + 20]]
            assert list((tmp_path / "data.tierd" / "set-aside" / "t-0").glob("*.log"))
            sent += daemon_ops.fill(tierd, "t", 1, start=len(sent))
            daemon_ops.copy(tierd, roll=True)
            daemon_ops.read_back(tierd, "t", sent)
            assert tierd.stop() == 0
