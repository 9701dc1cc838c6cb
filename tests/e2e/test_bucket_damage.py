"""Finding and handling damage in the bucket with `verify`, `verify --heal`, `gaps` and `sweep`."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from kit.clients import traffic
from kit.clients.topic_writer import read_to_end
from kit.harnesses import cli, daemon_ops
from kit.harnesses.bucket import BucketFixture, in_folder
from kit.servers.archive_daemon import fetched, serving
from kit.servers.daemon import WITHOUT_WAL, Daemon, running
from tierd.protocol.codes import ErrorCode
from tierd.status.problems import ProblemKind
from tierd.storage.format.batch import iter_batches

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1", "--set", "remote.head.interval.ms=200ms")


@pytest.mark.full
def test_damage_is_healed_and_permanent_loss_is_accepted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remote_bucket: BucketFixture
) -> None:
    store, config = remote_bucket.bucket.store, remote_bucket.config(tmp_path / "tierd.toml")

    def run_command(daemon: Daemon, *args: str, code: int = 0) -> Any:
        ended = cli.tierd(capsys, *args, "--data", daemon.data, *config, "--json")
        assert ended.code == code, ended
        return json.loads(ended.out)

    with running(tmp_path / "data", remote_bucket.url, *config, *SMALL, WITHOUT_WAL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 4)
        run_command(tierd, "copy", "--wait", "--roll")
        broken, lost = remote_bucket.glob("t-*.log")[:2]
        raw = store.get(broken)
        remote_bucket.damage(broken, raw[:-1] + bytes([raw[-1] ^ 1]))
        assert run_command(tierd, "verify", "--deep", "--heal", code=1)["verdict"] == "FAILURE"
        daemon_ops.until(
            "verify is green", lambda: cli.tierd(capsys, "verify", "--deep", *tierd.location_args, *config).code == 0
        )
        run_command(tierd, "evict")
        remote_bucket.damage(lost, None)
        assert run_command(tierd, "evict", code=3)["outcome"] == "pinned"
        first = int(Path(lost).name[:20])
        (gap,) = run_command(tierd, "gaps", "list")
        assert (gap["topic"], gap["start"], gap["accepted"]) == ("t", first, False)
        assert run_command(tierd, "verify", code=1)["verdict"] == "FAILURE"
        (gap,) = run_command(tierd, "gaps", "accept", "t-0", "--why", "the test took it", "--who", "ada")
        (kept,) = run_command(tierd, "gaps", "list")
        assert kept == gap == {**gap, "accepted": True, "who": "ada", "why": "the test took it"}
        assert run_command(tierd, "verify", "--deep")["verdict"] == "WARNING"
        run_command(tierd, "evict")
        end = sent[-1].offset + 1
        got = traffic.consume_confluent(tierd.address, "t", gap["start"], end)
        assert [item.offset for item in got] == list(range(gap["stop"], end)), "consumers skip the accepted gap"
        swept = run_command(tierd, "sweep", "--dry-run")
        assert (swept["outcome"], swept["deleted"]) == ("done", 0)
        assert {item["kind"] for item in swept["leftovers"]} <= {"young", "unexplained"}


@pytest.mark.parametrize("remedy", ["accept", "put back"])
def test_evicted_offsets_that_an_older_copy_of_the_bucket_lacks_are_reported(tmp_path, remedy):
    bucket, older, newer = (tmp_path / name for name in ("bucket", "older", "newer"))
    bucket.mkdir()
    with running(tmp_path / "data", f"file:{bucket}", *SMALL, "--set=log.retention.check.interval.ms=1s") as tierd:
        start = daemon_ops.fill(tierd, "t", 1)[-1].offset + 1
        daemon_ops.copy(tierd, roll=True)
        assert tierd.stop() == 0
        shutil.copytree(bucket, older)
        stop = daemon_ops.fill(tierd.start(), "t", 1, start=start)[-1].offset + 1
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)

        def fetch():
            host, port = tierd.address.split(":")
            with Client((host, int(port))) as client:
                return client.fetch("t", start, max_wait=200)

        def list_lost():
            return [row["offsets"] for row in tierd.status()["problems"] if row["kind"] == ProblemKind.LOST_IN_BUCKET]

        assert tierd.stop() == 0
        bucket.rename(newer)
        older.rename(bucket)
        for path in daemon_ops.state_dir_of(tierd).glob("catalog.sqlite*"):
            path.unlink()
        tierd.start()
        assert fetch().error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert daemon_ops.until("the problem", lambda: list_lost() or None) == [[start, stop]]
        assert fetch().error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert tierd.stop() == 0
        assert list_lost() == [[start, stop]]
        assert f"FAILURE: offsets {start} to {stop - 1}" in tierd.run_command("verify", expect=1).stdout

        if remedy == "accept":
            tierd.start().run_command("gaps", "accept", "t-0", "--why", "no newer copy")
        else:
            shutil.copytree(newer, bucket, dirs_exist_ok=True, ignore=shutil.ignore_patterns("tierd"))
            tierd.start()
        daemon_ops.until("the problem ends", lambda: not tierd.status()["problems"])
        assert fetch().error_code == ErrorCode.NONE
        sent = daemon_ops.fill(tierd, "t", 1, start=stop)
        daemon_ops.copy(tierd, roll=True)
        end = sent[-1].offset + 1
        offsets = [offset for _, offset, *_ in read_to_end(tierd.address, "t")]
        assert offsets == [offset for offset in range(end) if remedy != "accept" or not start <= offset < stop]


def test_archive_mode_skips_a_corrupt_segment_as_soon_as_its_loss_is_accepted(tmp_path: Path) -> None:
    remote_bucket = in_folder(tmp_path / "bucket")
    rare_heads = ("--set", "remote.head.interval.ms=1h")
    with running(tmp_path / "data", remote_bucket.url, *SMALL[:4], *rare_heads, WITHOUT_WAL) as tierd:
        daemon_ops.fill(tierd, "t", 3)
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        key = remote_bucket.glob("t-*.log")[1]
        remote_bucket.damage(key, bytes(len(remote_bucket.bucket.store.get(key))))
        tierd.run_command("verify", "--deep", "--heal", expect=1)
        daemon_ops.until("the loss", lambda: tierd.status()["problems"])
        (gap,) = json.loads(tierd.run_command("gaps", "accept", "t-0", "--why", "corrupt", "--json").stdout)
        with serving(remote_bucket.url, tmp_path / "state") as archive, Client(archive.address) as client:
            assert archive.row("t")["gaps"] == [[gap["start"], gap["stop"]]]
            _, first = next(iter_batches(bytes(fetched(client, "t", gap["start"]).records)))
            assert first.base_offset == gap["stop"]
