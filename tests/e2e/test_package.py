"""Builds the sdist, builds the wheel from it, and runs that wheel in a fresh virtual environment."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_wheel_is_complete_and_runs_the_demo_outside_the_source_tree() -> None:
    done = subprocess.run([sys.executable, ROOT / ".ci" / "package.py"], capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
