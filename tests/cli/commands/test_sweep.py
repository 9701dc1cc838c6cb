"""`tierd sweep`: requests, output and exit codes."""

import json
from pathlib import Path
from typing import Any

import pytest

from kit.harnesses.cli import fake_daemon, tierd

ORPHAN = {
    "kind": "orphan",
    "keys": ["p/a.indexes", "p/a.log"],
    "bytes": 2048,
    "why": "never committed",
    "refused": None,
    "until_ms": None,
}
UNRECOGNIZED = {
    "kind": "unexplained",
    "keys": ["p/readme"],
    "bytes": 5,
    "why": "no key of ours",
    "refused": None,
    "until_ms": None,
}


def response(code: int = 0, **overrides: Any) -> dict[str, Any]:
    result = {"outcome": "done", "detail": "", "found": 2, "deleted": 1, "bytes": 2048, "unexplained": 1}
    result |= {"versions": None, "version_bytes": 0, "delete_refused": [], "kept_version_bytes": 0, "not_checked": []}
    return {"result": {**result, "leftovers": [UNRECOGNIZED, ORPHAN], **overrides}, "exit": code}


def test_sweep_lists_orphans_and_unrecognized_objects(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response()) as requests:
        output = tierd(capsys, "sweep", "--state", tmp_path / "s")
    assert requests == [{"command": "sweep", "dry_run": False, "purge": False}]
    assert output.code == 0
    assert output.out.splitlines() == [
        "unexplained: p/readme, 5 B: no key of ours",
        "orphan: p/a.indexes and 1 more, 2.0 KiB: never committed",
        "deleted: 1 of 2 leftovers, 2.0 KiB",
    ]
    assert output.err == "kept 1 unexplained leftover for you to review\n"


def test_dry_run_counts_unlisted_objects_and_json_lists_rows(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    with fake_daemon(tmp_path / "s", response(found=1500)) as requests:
        output = tierd(capsys, "sweep", "--state", tmp_path / "s", "--dry-run")
    assert requests[0]["dry_run"] is True
    assert output.out.splitlines()[-2:] == ["... and 1498 more", "would be deleted: 1 of 1500 leftovers, 2.0 KiB"]
    with fake_daemon(tmp_path / "again", response()):
        output = tierd(capsys, "sweep", "--state", tmp_path / "again", "--json")
    assert json.loads(output.out)["leftovers"] == [UNRECOGNIZED, ORPHAN]


def test_refused_delete_exits_1_and_unavailable_tierer_exits_5(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    refused = response(
        1, outcome="failed", detail="the bucket refuses 1 deletes: locked", leftovers=[{**ORPHAN, "refused": "locked"}]
    )
    with fake_daemon(tmp_path / "s", refused):
        output = tierd(capsys, "sweep", "--state", tmp_path / "s")
    assert output.code == 1
    assert "the bucket refuses to delete it: locked" in output.out
    assert "failed: the bucket refuses 1 deletes" in output.err
    with fake_daemon(tmp_path / "away", {"error": "the tierer is restarting; try again", "exit": 5}):
        assert tierd(capsys, "sweep", "--state", tmp_path / "away").code == 5


def test_noncurrent_versions_and_refused_deletes_are_reported(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    stuck = {
        "where": "t-0",
        "objects": "3 segments",
        "bytes": 4096,
        "why": "AccessDenied: no",
        "until_ms": 1_800_000_000_000,
        "again_ms": 1_700_086_400_000,
    }
    with fake_daemon(tmp_path / "s", response(versions=7, version_bytes=2048, delete_refused=[stuck])):
        output = tierd(capsys, "sweep", "--state", tmp_path / "s")
    kept = "the bucket holds 7 noncurrent versions, 2.0 KiB: delete them with --purge-versions"
    assert output.out.splitlines()[-1] == kept
    assert (
        "t-0: delete refused: 3 segments, 4.0 KiB: AccessDenied: no, locked until 2027-01-15T08:00:00Z; "
        "next attempt at 2023-11-15T22:13:20Z\n"
    ) in output.err
    with fake_daemon(tmp_path / "p", response()) as requests:
        output = tierd(capsys, "sweep", "--state", tmp_path / "p", "--purge-versions")
    assert requests[0]["purge"] is True
    assert "is not versioned" in output.out
    assert "s3:" not in output.out


def test_purge_says_what_it_kept_and_why(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    row = {**UNRECOGNIZED, "kind": "old version", "keys": ["p/k"], "why": "needed", "deleted": False}
    damage = {"first_ms": 1_800_000_000_000, "key": "p/k", "why": "overwritten", "changes": 3}
    with fake_daemon(tmp_path / "s", response(versions=1, leftovers=[row], kept_version_bytes=5, damage=[damage])):
        output = tierd(capsys, "sweep", "--state", tmp_path / "s", "--purge-versions")
    assert "kept old version: p/k, 5 B: needed\n" in output.out
    assert "damage at 2027-01-15 08:00:00 UTC: 3 changes" in output.out
    assert "p/k was overwritten" in output.out
