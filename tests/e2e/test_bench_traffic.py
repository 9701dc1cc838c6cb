"""`python -m bench.traffic` runs."""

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
def test_all_rows_run(tmp_path):
    figures = tmp_path / "figures.json"
    options = ["--scale", "0.02", "--runs", "1", "--json", figures]
    command = ["unshare", "-r", sys.executable, "-m", "bench.traffic", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = {result["row"] for result in json.loads(figures.read_text())["results"]}
    assert rows == {"launch", "small", "large", "follow", "distance"}
