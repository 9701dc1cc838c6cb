"""The compatibility tests of CI still pass when their fixtures are a year older."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kit.paths import REPOSITORY

SHIFT_S = 366 * 86_400
SHOW_TIMES = "import os, tempfile, time; print(time.time(), os.fstat(tempfile.mkstemp(dir='.')[0]).st_mtime)"


@pytest.mark.full
@pytest.mark.timeout(3600)
def test_fixtures_pass_a_year_later(tmp_path):
    """MinIO reads the clock without the C library and would refuse the requests, so its tests are left out."""
    library, source = tmp_path / "later_clock.so", Path(__file__).with_name("later_clock.c")
    subprocess.run(["gcc", "-shared", "-fPIC", f"-DSHIFT_S={SHIFT_S}", "-o", library, source], check=True)
    env = os.environ | {"LD_PRELOAD": str(library)}
    earliest_s = time.time() + SHIFT_S - 1
    shown = subprocess.check_output([sys.executable, "-c", SHOW_TIMES], cwd=tmp_path, env=env, text=True)
    assert [float(word) > earliest_s for word in shown.split()] == [True, True]

    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--basetemp", tmp_path / "tests"]
    command += ["-m", "not full and not s3", "tests/compat"]
    done = subprocess.run(command, cwd=REPOSITORY, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
    print(done.stdout.splitlines()[-1])
