"""`tierd cost`, with a running daemon and from the files of a stopped one."""

import json
from pathlib import Path

import pytest

from kit.harnesses.cli import fake_daemon, tierd
from tierd.config.bucket import Prices
from tierd.remote.wrappers.metering import RequestUsage
from tierd.tiering.context.bucket_usage import StoredRow, UsageDatabase, UsageRow
from tierd.tiering.costs.report import cost_document

ROWS = [UsageRow("2026-12", "t", "PutObject", 1234, 1536, 0), UsageRow("2026-12", "", "ListObjectsV2", 1, 0, 0)]


def test_cost_requests_the_month_and_prints_a_table(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    document = cost_document(Prices(), ROWS, [StoredRow("t", 3, 2**40)], month="2026-12")
    with fake_daemon(tmp_path / "s", {"result": document, "exit": 0}) as requests:
        result = tierd(capsys, "cost", "--state", tmp_path / "s", "--month", "2026-12")
    assert requests == [{"command": "cost", "month": "2026-12"}]
    assert result.out.splitlines() == [
        "2026-12 (UTC), costs in USD, storage class STANDARD, at the list prices of AWS S3 (see prices.*)",
        "TOPIC       REQUESTS     SENT  READ  REQUEST COST  EGRESS COST   STORED  STORAGE/MONTH",
        "(no topic)         1      0 B   0 B         <0.01         0.00      0 B           0.00",
        "t              1,234  1.5 KiB   0 B         <0.01         0.00  1.0 TiB          23.55",
        "total          1,235  1.5 KiB   0 B         <0.01         0.00  1.0 TiB          23.55",
    ]
    with fake_daemon(tmp_path / "detailed", {"result": document, "exit": 0}):
        result = tierd(capsys, "cost", "--state", tmp_path / "detailed", "--operations")
    assert result.out.splitlines()[1:] == [
        "TOPIC            REQUESTS     SENT  READ  REQUEST COST  EGRESS COST   STORED  STORAGE/MONTH",
        "(no topic)              1      0 B   0 B      0.000005         0.00      0 B           0.00",
        "  ListObjectsV2         1                     0.000005",
        "t                   1,234  1.5 KiB   0 B      0.006170         0.00  1.0 TiB          23.55",
        "  PutObject         1,234  1.5 KiB            0.006170",
        "total               1,235  1.5 KiB   0 B      0.006175         0.00  1.0 TiB          23.55",
    ]
    with fake_daemon(tmp_path / "again", {"result": document, "exit": 0}):
        result = tierd(capsys, "cost", "--state", tmp_path / "again", "--json")
    assert json.loads(result.out) == document


def test_cost_reads_the_usage_database_without_a_daemon(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    state = tmp_path / "s"
    assert tierd(capsys, "cost", "--state", state).code == 2, "a mistyped path must not be reported as free of cost"
    state.mkdir()
    result = tierd(capsys, "cost", "--state", state, "--json")
    assert json.loads(result.out)["total"]["requests"] == 0
    usage = UsageDatabase(state / "usage.sqlite")
    usage.add("2026-11", {("t", "PutObject"): RequestUsage(7, 8, 0)})
    usage.close()
    result = tierd(capsys, "cost", "--state", state, "--json", "--month", "2026-11")
    assert json.loads(result.out)["total"]["requests"] == 7
    assert tierd(capsys, "cost", "--state", state, "--month", "11/2026").code == 2
    (state / "usage.sqlite").write_bytes(b"no database" * 1000)
    result = tierd(capsys, "cost", "--state", state)
    assert (result.code, result.out) == (1, "")
    assert "restart tierd, which quarantines the file" in result.err
