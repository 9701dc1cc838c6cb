"""Local and remote retention, and time-based rolling. All tests share one daemon and bucket."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.servers.daemon import Daemon, running
from tierd.config.topic_settings import MIB

pytestmark = pytest.mark.e2e

QUICK = (
    *("--set", "segment.bytes=1MiB"),
    *("--set", "log.retention.check.interval.ms=200"),
    *("--set", "remote.head.interval.ms=200"),
    *("--set", "remote.retry.max.ms=1000"),
    *("--set", "file.delete.delay.ms=0"),
)
DELAY_S = 2.0
AHEAD_MS = 50 * 60_000


@dataclass(frozen=True, slots=True)
class Tiered:
    daemon: Daemon
    bucket: Path
    started: list[traffic.Message]
    """The few records of `quiet`, written at the start."""

    def row(self, topic: str) -> dict[str, int]:
        found: dict[str, int] = self.daemon.partition(topic)
        return found

    def segments(self, topic: str) -> int:
        """Count the local segments, including the active one."""
        return len(list((self.daemon.data / f"{topic}-0").glob("*.log")))


@pytest.fixture(scope="module")
def tierd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tiered]:
    place = tmp_path_factory.mktemp("retention")
    with running(place / "data", f"file:{place / 'bucket'}", *QUICK) as daemon:
        daemon_ops.create(daemon, "quiet", tierd_archive_max_age_ms="1000")
        sent = list(traffic.stream("quiet", 0, 10, 100))
        traffic.produce_confluent(daemon.address, "quiet", sent)
        yield Tiered(daemon, place / "bucket", sent)
        assert daemon.stop() == 0


def test_segments_are_not_evicted_before_upload(tierd: Tiered) -> None:
    daemon, unmounted = tierd.daemon, tierd.bucket.with_name("away")
    daemon_ops.create(daemon, "local-bytes", local_retention_bytes=str(2 * MIB), local_retention_ms="-1")
    daemon_ops.create(daemon, "local-time", local_retention_ms="1000")
    daemon_ops.create(daemon, "local-ahead", local_retention_ms="1000")
    in_an_hour = int(time.time() * 1000) + AHEAD_MS
    names = ("local-bytes", "local-time", "local-ahead")
    tierd.bucket.rename(unmounted)
    sent = {
        name: daemon_ops.fill(daemon, name, 5, timestamp_ms=in_an_hour if name == "local-ahead" else None)
        for name in names
    }
    for name in names:
        daemon_ops.until(f"{name} was tried twice", lambda name=name: _attempts(tierd, name) >= 2)  # type: ignore[misc]
        row = tierd.row(name)
        assert (row["local_start"], row["copied_to"]) == (0, None)
        assert row["local_bytes"] > 5 * MIB * 0.9
    unmounted.rename(tierd.bucket)
    daemon_ops.copy(daemon)
    for name in names:
        daemon_ops.until(f"{name} is evicted", lambda name=name: tierd.row(name)["local_start"] > 0)  # type: ignore[misc]
    for name in ("local-time", "local-ahead"):
        end = len(sent[name])
        daemon_ops.until(f"all of {name} is evicted", lambda name=name, end=end: tierd.row(name)["local_start"] == end)
        daemon_ops.until(f"only the active segment of {name} stays", lambda name=name: tierd.segments(name) == 1)  # type: ignore[misc]
    assert 2 * MIB <= tierd.row("local-bytes")["local_bytes"] < 3 * MIB
    for name in names:
        row = tierd.row(name)
        assert row["log_start"] == 0
        assert row["local_start"] <= row["copied_to"] <= row["log_end"]
        assert (row["copied_to"] == row["log_end"]) == (name != "local-bytes"), "only a time limit rolls the segment"
        daemon_ops.read_back(daemon, name, sent[name])


def _attempts(tierd: Tiered, topic: str) -> int:
    failures = (
        row for row in tierd.daemon.status()["failures"] if (row["operation"], row["topic"]) == ("upload", topic)
    )
    return max((row["attempts"] for row in failures), default=0)


def test_shorter_retention_advances_log_start_and_deletes_after_the_delay(tierd: Tiered) -> None:
    daemon = tierd.daemon
    delays = {"total-soon": str(int(DELAY_S * 1000)), "total-late": "86400000"}
    for name, delay_ms in delays.items():
        daemon_ops.create(daemon, name, tierd_delete_delay_ms=delay_ms, local_retention_ms="-2")
        daemon_ops.fill(daemon, name, 6)
    daemon_ops.copy(daemon)
    daemon_ops.evict(daemon)
    all_bases = {name: daemon_ops.bases(tierd.bucket, name) for name in delays}
    assert all(len(bases) >= 5 for bases in all_bases.values())
    before = time.monotonic()
    for name in delays:
        daemon_ops.alter(daemon, name, retention_bytes=str(2 * MIB))
    starts = {name: _wait_for_log_start(tierd, name) for name in delays}
    for name, start in starts.items():
        row = tierd.row(name)
        kept = [base for base in all_bases[name] if base >= start]
        assert kept[0] == start, "the log start offset is at a segment boundary"
        assert 2 * MIB <= row["remote_bytes"] + row["local_bytes"] < 3 * MIB
        assert traffic.offset_at_confluent(daemon.address, name, 0) == start
    kept = [base for base in all_bases["total-soon"] if base >= starts["total-soon"]]
    daemon_ops.until(
        "objects are deleted after the delay", lambda: daemon_ops.bases(tierd.bucket, "total-soon") == kept
    )
    assert time.monotonic() - before >= DELAY_S
    daemon_ops.until("each of their objects", lambda: daemon_ops.bases(tierd.bucket, "total-soon", ".log") == kept)
    assert daemon_ops.head(tierd.bucket, "total-soon")["log_start"] == starts["total-soon"]
    assert daemon_ops.bases(tierd.bucket, "total-late") == all_bases["total-late"], (
        "these have a deletion delay of one day"
    )
    rest = traffic.consume_confluent(daemon.address, "total-soon", starts["total-soon"], 6 * daemon_ops.PER_MIB)
    assert rest == list(
        traffic.stream("total-soon", starts["total-soon"], 6 * daemon_ops.PER_MIB, daemon_ops.RECORD_BYTES)
    )


def _wait_for_log_start(tierd: Tiered, topic: str) -> int:
    return daemon_ops.until(f"log start of {topic} moves", lambda: tierd.row(topic)["log_start"] or None)


def test_future_timestamp_does_not_block_retention(tierd: Tiered) -> None:
    keep_s = 3.0
    daemon_ops.create(tierd.daemon, "total-time", retention_ms=str(int(keep_s * 1000)), tierd_delete_delay_ms="0")
    started = time.monotonic()
    daemon_ops.fill(tierd.daemon, "total-time", 3, timestamp_ms=int(time.time() * 1000) + AHEAD_MS)
    end = tierd.row("total-time")["log_end"]
    daemon_ops.until("the copies", lambda: len(daemon_ops.bases(tierd.bucket, "total-time")) >= 2)
    daemon_ops.until("all records have expired", lambda: _only_active(tierd, "total-time") == end)
    assert time.monotonic() - started >= keep_s
    daemon_ops.until("the objects are deleted", lambda: not daemon_ops.bases(tierd.bucket, "total-time", ".log"))


def _only_active(tierd: Tiered, topic: str) -> int | None:
    names = sorted((tierd.daemon.data / f"{topic}-0").glob("*.log"))
    return int(names[0].stem) if len(names) == 1 and tierd.row(topic)["log_start"] == int(names[0].stem) else None


def test_idle_partition_is_rolled_and_uploaded_by_age(tierd: Tiered) -> None:
    daemon_ops.until("quiet is in the bucket", lambda: tierd.row("quiet")["copied_to"] == len(tierd.started))
    assert daemon_ops.bases(tierd.bucket, "quiet") == [0]
    assert tierd.row("quiet")["waiting"] is None
    daemon_ops.evict(tierd.daemon)
    daemon_ops.until("quiet is evicted", lambda: tierd.row("quiet")["local_start"] == len(tierd.started))
    daemon_ops.read_back(tierd.daemon, "quiet", tierd.started)
