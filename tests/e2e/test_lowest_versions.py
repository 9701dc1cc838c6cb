"""The lowest dependency versions that pyproject.toml allows do work."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.full
@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_main_path_passes_with_the_lowest_declared_versions():
    done = subprocess.run([sys.executable, ROOT / ".ci" / "lowest.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
