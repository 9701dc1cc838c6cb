"""Runs `make package`. In CI, the quick starts run from the wheel."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.full
@pytest.mark.e2e
@pytest.mark.timeout(900)
def test_packages_are_complete_and_work_outside_the_source_tree() -> None:
    done = subprocess.run([sys.executable, ROOT / ".ci" / "package.py"], capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
