"""`tierd status --remote`: the nodes of a bucket and their archive lag."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.harnesses.cli import tierd
from tierd.base.clock import SystemClock
from tierd.base.ids import Uuid
from tierd.cli.commands import status_remote
from tierd.remote.format.claims import ARCHIVE, Archive
from tierd.remote.format.node_reports import NODE, NodeReport, RecoveryPoint
from tierd.tiering.snapshots.fleet import build_fleet_rows

MINUTE_MS, NOW_MS = 60_000, 1_800_000_000_000
TOPIC_ID = Uuid(bytes(range(16)))


def report(node: int, written_ms: int, partitions: tuple[int, ...] | None = (), **changes: Any) -> NodeReport:
    point = RecoveryPoint(topic="t", topic_id=TOPIC_ID, partitions=partitions or (), time_ms=written_ms - 1_000)
    idle = NodeReport(
        node=node, host=f"host-{node}", tierd="0.1.0", written_ms=written_ms, partitions=2, waiting_segments=0,
        waiting_bytes=0, oldest_waiting_ms=None, only_here_bytes=0,
        recovery_points=None if partitions is None else (point,),
    )  # fmt: skip
    return replace(idle, **changes)


@pytest.mark.parametrize(
    ("age_minutes", "changes", "stale", "lag_minutes"),
    [
        (1, {}, False, 0),
        (1, {"unarchived_since_ms": NOW_MS - 5 * MINUTE_MS}, False, 5),
        (1, {"recovery_points": None}, False, None),
        (30, {}, True, 30),
        (30, {"unarchived_since_ms": NOW_MS - 45 * MINUTE_MS}, True, 45),
        (30, {"recovery_points": None}, True, None),
        (-30, {}, True, None),
    ],
)
def test_archive_lag(age_minutes: int, changes: dict[str, Any], stale: bool, lag_minutes: int | None) -> None:
    (row,) = build_fleet_rows([report(1, NOW_MS - age_minutes * MINUTE_MS, **changes)], NOW_MS)
    assert (row["stale"], row["archive_lag_ms"]) == (stale, lag_minutes and lag_minutes * MINUTE_MS)


@pytest.mark.parametrize(
    ("taken_over", "only_here_bytes", "superseded"), [((0, 1), 0, True), ((0,), 0, False), ((0, 1), 9, False)]
)
def test_stale_node_has_no_lag_only_if_others_archive_all_that_it_had(
    taken_over: tuple[int, ...], only_here_bytes: int, superseded: bool
) -> None:
    retired = report(1, NOW_MS - 30 * MINUTE_MS, (0, 1), only_here_bytes=only_here_bytes)
    row, _ = build_fleet_rows([report(2, NOW_MS, taken_over), retired], NOW_MS)
    assert (row["stale"], row["superseded"], row["archive_lag_ms"] is None) == (True, superseded, superseded)


def write_bucket(root: Path, *reports: NodeReport, cluster: str | None = "c1") -> str:
    (root / "tierd" / "nodes").mkdir(parents=True)
    archive = Archive(archive_id=TOPIC_ID, created_ms=0, kafka_cluster=cluster)
    (root / "tierd" / "archive.json").write_bytes(ARCHIVE.encode(archive))
    for item in reports:
        (root / "tierd" / "nodes" / f"{item.node}.json").write_bytes(NODE.encode(item))
    return f"file:{root}"


def test_bucket_without_reports_is_not_taken_for_one_of_watch_mode(capsys, tmp_path):
    url = write_bucket(tmp_path, cluster=None)
    assert tierd(capsys, "status", "--remote", url).out.startswith(f"{url}: no mirror or watch mode node\n")


def test_all_nodes_are_shown_without_writing(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    now_ms = SystemClock().now_ms()
    url = write_bucket(
        tmp_path,
        report(1, now_ms, (0,)),
        report(2, now_ms, unarchived_since_ms=now_ms - 125 * MINUTE_MS, host="h\x1b[2J", trouble="a\nb"),
        report(3, now_ms - 185 * MINUTE_MS, (1,)),
        report(4, now_ms - 185 * MINUTE_MS, (0,)),
        report(10, now_ms, None),
    )
    (tmp_path / "tierd" / "nodes" / "7.json").write_text("{")
    before = sorted(tmp_path.rglob("*"))
    result = tierd(capsys, "status", "--remote", url)
    lines = result.out.splitlines()
    assert lines[1].startswith("Recovery point: 3h 5m ago")
    assert lines[2] == "  held back by t-1: node 3 on host-3 has not reported for 3h 5m"
    del lines[1:4]
    assert lines.pop(3) == "  a\\nb"
    assert (result.code, lines[0]) == (0, f"{url}: 6 watch mode nodes of Kafka cluster c1")
    assert lines[1].endswith("ago: no archive lag; 2 non-empty partitions")
    assert lines[2].startswith("node 2 on h\\x1b[2J, ")
    assert lines[2].endswith("ago: archive lag 2h 5m; 2 non-empty partitions")
    assert lines[3] == "node 3 on host-3, STALE, last report 3h 5m ago: archive lag up to 3h 5m; 2 non-empty partitions"
    assert "STALE, last report 3h 5m ago: other nodes have taken over its partitions" in lines[4]
    assert "ago: archive lag unknown" in lines[5]
    assert lines[6].startswith("node 7: archive lag unknown; cannot read its report: tierd/nodes/7.json")
    assert "if the broker was removed from the cluster" in lines[7]
    document = json.loads(tierd(capsys, "status", "--remote", url, "--json").out)
    assert [node["node"] for node in (*document["fleet"], *document["unreadable_nodes"])] == [1, 2, 3, 4, 10, 7]
    assert sorted(tmp_path.rglob("*")) == before


def test_archive_without_nodes_is_explained(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "status", "--remote", write_bucket(tmp_path, cluster=None))
    assert result.code == 0
    assert "only watch mode and mirror mode write node reports" in result.out


def test_unused_or_missing_bucket_is_an_error(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "status", "--remote", f"file:{tmp_path}")
    assert (result.code, "check --remote" in result.err) == (1, True)
    assert tierd(capsys, "status", "--remote", f"file:{tmp_path / 'typo'}").code != 0
    assert list(tmp_path.iterdir()) == []


def test_problems_are_printed_in_full_one_per_line(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    problems = [f"t-{number}: not archived: {'x' * 990}; do this" for number in range(3)]
    problems += ["3 partitions have pinned records; see the manual", "topic u is now compacted"]
    now_ms = SystemClock().now_ms()
    url = write_bucket(tmp_path, report(1, now_ms, trouble="; ".join(problems)))
    assert tierd(capsys, "status", "--remote", url).out.splitlines()[3:] == [f"  {line}" for line in problems]
    url = write_bucket(tmp_path / "b", report(1, now_ms, trouble="x" * 9_000 + "; t-0: y" * 59))
    lines = tierd(capsys, "status", "--remote", url).out.splitlines()[3:]
    assert (len(lines), len(lines[0]), lines[-1]) == (51, 4_005, "  and 10 more; --json lists all")


@pytest.mark.parametrize(("url", "suggested"), [("s3://a/kafka", True), ("s3://a/kafka/", False), ("s3://a", False)])
def test_trailing_slash_is_suggested_for_an_unused_prefix(url: str, suggested: bool) -> None:
    assert (f"try {url}/" in status_remote.describe_unused_bucket(url)) is suggested
