"""Builds tierd's wheel and installs it into fresh virtual environments, outside the source tree."""

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from kit.paths import REPOSITORY


@dataclass(frozen=True)
class Installation:
    """A virtual environment that contains tierd."""

    venv: Path

    @property
    def python(self) -> Path:
        return self.venv / "bin" / "python"

    @property
    def tierd(self) -> Path:
        return self.venv / "bin" / "tierd"

    @property
    def environment(self) -> dict[str, str]:
        """This process's environment, as after `. venv/bin/activate`."""
        return _clean_environment() | {"PATH": f"{self.venv / 'bin'}{os.pathsep}{os.environ['PATH']}"}


@cache
def from_wheel() -> Installation:
    """Return an installation of the wheel that is shared by all tests of this process.

    To be fast, its declared dependencies are linked from the test environment. Other packages cannot be imported.
    """
    installation = install(str(wheel()), _work_directory() / "venv", "--no-deps")
    (packages,) = installation.venv.glob("lib/*/site-packages")
    (installed,) = metadata.distributions(name="tierd", path=[str(packages)])
    _link_requirements(installed.requires or (), packages, set())
    return installation


def install(requirement: str, venv: Path, *pip_options: str, python: str = sys.executable) -> Installation:
    """Create *venv* and let pip install *requirement*, such as a wheel's path or `git_url()`."""
    installation = Installation(venv)
    _run(python, "-m", "venv", "--without-pip", venv)
    pip = (sys.executable, "-m", "pip", "--python", installation.python)
    _run(*pip, "install", "-q", "--no-compile", *pip_options, requirement)
    return installation


@cache
def wheel() -> Path:
    """Build the wheel of the working tree, once per process."""
    dist = _work_directory() / "dist"
    _run(sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--wheel-dir", dist, _copy_sources("source"))
    (built,) = dist.glob("*.whl")
    return built


@cache
def git_url() -> str:
    """Return the `git+file://` URL of a repository whose only commit has the sources of the working tree."""
    repository = _copy_sources("repository")
    git = ("git", "-C", repository, "-c", "user.name=test", "-c", "user.email=test@example.org")
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-q", "--no-gpg-sign", "-m", "sources")):
        _run(*git, *arguments)
    return f"git+file://{repository}"


def _copy_sources(name: str) -> Path:
    """Copy what a build needs, so that parallel builds do not share `build/` and stale files in it are not packed."""
    target = _work_directory() / name
    skipped = shutil.ignore_patterns(
        ".*", "__pycache__", "*.egg-info", "build", "dist", "tests", "bench", "demo-data", "*.deb"
    )
    shutil.rmtree(target, ignore_errors=True)  # left by a build that failed
    shutil.copytree(REPOSITORY, target, symlinks=True, ignore=skipped)
    return target


def _link_requirements(requirements: Iterable[str], packages: Path, linked: set[str]) -> None:
    for requirement in map(Requirement, requirements):
        if requirement.name in linked or (requirement.marker and not requirement.marker.evaluate({"extra": ""})):
            continue
        linked.add(requirement.name)
        distribution = metadata.distribution(requirement.name)
        for name in {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}:
            if not (packages / name).is_symlink():
                (packages / name).symlink_to(str(distribution.locate_file(name)))
        _link_requirements(distribution.requires or (), packages, linked)


@cache
def _work_directory() -> Path:
    directory = Path(tempfile.mkdtemp(prefix="tierd-installed-"))
    directory.chmod(0o755)
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


def _clean_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}  # it may lead to the source


def _run(*command: str | Path) -> None:
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, cwd=_work_directory(), env=_clean_environment()
    )
    assert done.returncode == 0, (command, done.stdout, done.stderr)
