"""`python -m bench.live` runs its rows at a small scale."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kit.clients.programs import require_go

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.s3
@pytest.mark.kafka
@pytest.mark.full
@pytest.mark.timeout(1800)
def test_all_rows_run(tmp_path):
    require_go()
    figures = tmp_path / "figures.json"
    command = [sys.executable, "-m", "bench.live", "--scale", "0.05", "--runs", "1", "--json", figures]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = {result["row"] for result in json.loads(figures.read_text())["results"]}
    assert rows == {
        "wal",
        "busy",
        "transfers",
        "session",
        "saturated",
        "core",
        "durable",
        "slow-flush",
        "large",
    }
