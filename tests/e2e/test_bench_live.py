"""`python -m bench.live` runs its rows at a small scale."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.s3
@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_rows_run(tmp_path):
    figures, rows = tmp_path / "figures.json", ["wal", "session", "saturated", "core"]
    options = ["--scale", "0.05", "--runs", "1", "--current-only", "--json", figures]
    command = [sys.executable, "-m", "bench.live", *rows, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert {result["row"] for result in json.loads(figures.read_text())["results"]} == set(rows)
