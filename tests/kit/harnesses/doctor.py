"""Runs `tierd doctor`, and reads the IAM policies of the manual."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kit.harnesses.cli import tierd

IAM_PAGE = Path(__file__).resolve().parents[3] / "docs/bucket/bucket.md"
_HOST_CHECKS = ("service user", "free space", "fsync", "open files", "inotify", "decoder")
"""Their warnings depend on the machine that runs the tests."""


@dataclass(frozen=True)
class Diagnosis:
    rows: list[dict[str, Any]]

    def text(self, check: str) -> str:
        """The status, detail and remedy of each result of *check*."""
        rows = [row for row in self.rows if row["check"] == check]
        return "\n".join(f"{row['status']} {row['detail']} -> {row['remedy']}" for row in rows)

    @property
    def problems(self) -> dict[str, str]:
        """`fail`, `warn` or `unchecked` for each check that did not pass, except for warnings about this machine."""
        return {
            row["check"]: row["status"] if row["checked"] else "unchecked"
            for row in self.rows
            if row["status"] == "fail" or (row["status"] == "warn" and row["check"] not in _HOST_CHECKS)
        }


def doctor(capsys: pytest.CaptureFixture[str], *words: str | Path) -> Diagnosis:
    """Run the command, and assert the invariants of its output and exit code."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TIERD_LISTENER_ADDRESS", "127.0.0.1:0")  # the default port may be in use on this machine
        result = tierd(capsys, "doctor", "--json", *words)
    document = json.loads(result.out)
    rows = document["checks"]
    assert result.code == any(row["status"] == "fail" for row in rows) == (document["status"] == "fail")
    assert all((row["remedy"] is None) == (row["status"] == "pass") for row in rows)
    assert all(row["checked"] or row["status"] == "warn" for row in rows)
    return Diagnosis(rows)


def documented_policy(heading: str, url: str, *, without: str = "") -> dict[str, Any]:
    """Return the policy under *heading* for the archive at *url*, optionally *without* one action."""
    bucket, _, prefix = url.removeprefix("s3://").rstrip("/").partition("/")
    match = re.search(rf"^### {heading}\n.*?```json\n(.*?)```", IAM_PAGE.read_text(), re.DOTALL | re.MULTILINE)
    assert match is not None
    policy: dict[str, Any] = json.loads(match[1].replace("BUCKET", bucket).replace("PREFIX", prefix))
    for statement in policy["Statement"]:
        statement["Action"] = [action for action in statement["Action"] if action != without]
    policy["Statement"] = [statement for statement in policy["Statement"] if statement["Action"]]
    return policy
