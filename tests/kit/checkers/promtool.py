"""Runs Prometheus's promtool."""

import subprocess
from pathlib import Path

from kit.servers.prometheus import find_program


def promtool(*words: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run([find_program("promtool"), *words], input=stdin, capture_output=True, text=True, check=False)
