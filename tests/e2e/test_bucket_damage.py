"""Finding and handling damage in the bucket with `verify`, `verify --heal`, `gaps` and `sweep`."""

import json
from pathlib import Path
from typing import Any

import pytest

from kit.clients import traffic
from kit.harnesses import cli, daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import Daemon, running

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1", "--set", "remote.head.interval.ms=200ms")


@pytest.mark.full
def test_damage_is_healed_and_permanent_loss_is_accepted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remotely: BucketFixture
) -> None:
    store, config = remotely.bucket.store, remotely.config(tmp_path / "tierd.toml")

    def verb(daemon: Daemon, *args: str, code: int = 0) -> Any:
        ended = cli.tierd(capsys, *args, "--data", daemon.data, *config, "--json")
        assert ended.code == code, ended
        return json.loads(ended.out)

    with running(tmp_path / "data", remotely.url, *config, *SMALL) as tierd:
        sent = daemon_ops.fill(tierd, "t", 4)
        verb(tierd, "copy", "--wait", "--roll")
        broken, lost = remotely.named("t-*.log")[:2]
        raw = store.get(broken)
        remotely.damage(broken, raw[:-1] + bytes([raw[-1] ^ 1]))
        assert verb(tierd, "verify", "--deep", "--heal", code=1)["verdict"] == "FAILURE"
        daemon_ops.until(
            "verify is green", lambda: cli.tierd(capsys, "verify", "--deep", *tierd.place, *config).code == 0
        )
        verb(tierd, "evict")
        remotely.damage(lost, None)
        assert verb(tierd, "evict", code=3)["outcome"] == "pinned"
        first = int(Path(lost).name[:20])
        (gap,) = verb(tierd, "gaps", "list")
        assert (gap["topic"], gap["start"], gap["accepted"]) == ("t", first, False)
        assert verb(tierd, "verify", code=1)["verdict"] == "FAILURE"
        (gap,) = verb(tierd, "gaps", "accept", "t-0", "--why", "the test took it", "--who", "ada")
        (kept,) = verb(tierd, "gaps", "list")
        assert kept == gap == {**gap, "accepted": True, "who": "ada", "why": "the test took it"}
        assert verb(tierd, "verify", "--deep")["verdict"] == "WARNING"
        verb(tierd, "evict")
        end = sent[-1].offset + 1
        got = traffic.consume_confluent(tierd.address, "t", gap["start"], end)
        assert [item.offset for item in got] == list(range(gap["stop"], end)), "consumers skip the accepted gap"
        swept = verb(tierd, "sweep", "--dry-run")
        assert (swept["outcome"], swept["deleted"]) == ("done", 0)
        assert {item["kind"] for item in swept["leftovers"]} <= {"young", "unexplained"}
