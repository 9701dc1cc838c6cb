"""A virtual environment for the test suites of the Python clients, with their released packages."""

import functools
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).parent
VENV: Final = Path.home() / ".cache" / "tierd-tests" / "peers-venv"
REQUIREMENTS: Final = HERE / "requirements.txt"
INSTALL_S: Final = 900


@functools.cache
def python() -> Path:
    """Return the environment's interpreter. The first call creates the environment, which takes a minute."""
    program, stamp = VENV / "bin" / "python", VENV / "installed.txt"
    if not stamp.exists() or stamp.read_text() != REQUIREMENTS.read_text():
        print("installing the Python clients and what their tests need", file=sys.stderr, flush=True)
        subprocess.run([sys.executable, "-m", "venv", VENV], check=True)
        install: list[str | Path] = [program, "-m", "pip", "install", "-q", "-r", REQUIREMENTS]
        subprocess.run(install, check=True, timeout=INSTALL_S, env={**os.environ, "PYTHONPATH": ""})
        stamp.write_text(REQUIREMENTS.read_text())
    return program


def version(distribution: str) -> str:
    """Return the installed version of a client."""
    script = f"import importlib.metadata; print(importlib.metadata.version({distribution!r}))"
    return subprocess.run([python(), "-c", script], capture_output=True, text=True, check=True).stdout.strip()
