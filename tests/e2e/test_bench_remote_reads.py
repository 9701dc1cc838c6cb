"""`python -m bench.remote_reads` runs."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.s3
@pytest.mark.kafka
@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_all_rows_run(tmp_path: Path) -> None:
    figures = tmp_path / "figures.json"
    options = ["--shape", "2x256KiB", "--seconds", "3", "--json", figures]
    done = subprocess.run(
        [sys.executable, "-m", "bench.remote_reads", *options], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    results = json.loads(figures.read_text())["results"]
    assert {result["row"] for result in results} == {"slow", "slow-chunks", "live"}
    assert not any(result["value"] for result in results if result["measure"].endswith("errors"))
