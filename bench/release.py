"""Builds a release from the git history as the baseline of a benchmark."""

import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.archive.testbed import Testbed
from kit.servers.daemon import LEAN

RELEASE_0_2_0 = "2458e55a"
RELEASE_0_3_0 = "99abb444"
CURRENT, RELEASE = "current", "release"
_REPOSITORY = Path(__file__).parents[1]
_DESCRIBE = "import tierd, tierd.native; print(tierd.__path__[0]); print(tierd.native.compiled is not None)"


@contextmanager
def check_out(commit: str) -> Iterator[dict[str, Path]]:
    """Yield the source directories of CURRENT and RELEASE, which is *commit* with its C module."""
    with tempfile.TemporaryDirectory(prefix="tierd-release-") as directory:
        archive = subprocess.run(["git", "archive", commit], cwd=_REPOSITORY, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        native = Path(directory, "tierd", "native")
        flags = ["-shared", "-fPIC", *sysconfig.get_config_var("CFLAGS").split(), "-O2", "-fvisibility=hidden"]
        headers = f"-I{sysconfig.get_path('include')}"
        subprocess.run(["gcc", *flags, headers, *native.glob("*.c"), "-o", native / "_compiled.so"], check=True)
        yield {CURRENT: _REPOSITORY, RELEASE: Path(directory)}


def select_source(testbed: Testbed, source: Path) -> None:
    """Make later daemons and commands import tierd from *source*. Raise unless they do, with its C module."""
    testbed.environment = testbed.environment | {"PYTHONPATH": f"{source}:{LEAN}"}
    command = [testbed.options.python, "-c", _DESCRIBE]
    found = subprocess.run(command, env=testbed.environment, capture_output=True, text=True, check=True).stdout
    if found.splitlines() != [str(source / "tierd"), "True"]:
        raise RuntimeError(f"expected tierd in {source} with its C module, but found: {found.split()}")
