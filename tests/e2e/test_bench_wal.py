"""`python -m bench.wal` runs."""

import json
import shutil
import subprocess
import sys

import pytest

from kit.paths import REPOSITORY


@pytest.mark.s3
@pytest.mark.kafka
@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_all_rows_run(tmp_path):
    figures = tmp_path / "figures.json"
    command = [sys.executable, "-m", "bench.wal", "--scale", "0.03", "--json", figures]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = {result["row"] for result in json.loads(figures.read_text())["results"]}
    assert rows == {"loss", "requests", "produce", "mirror", "latency", "restore", "serve --recover"}
