"""Checks the sdist, the wheel, and installations with and without a compiler and from a git URL, outside the checkout.

The installations replace each other in one virtual environment, which has no extras.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import venv
import zipfile
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LINKED = ("storage", "remote", "config")
"""Top-level directories that are installed inside `tierd`."""
NOT_IN_SDIST = (".", "bench/", "tests/", "Makefile", "Dockerfile", "debian/", "kubernetes/")
DATA_FILES = ("share/tierd/alerts.yml", *(f"lib/systemd/system/{unit.name}" for unit in (ROOT / "systemd").iterdir()))
BUCKET = ("--remote", "file:demo/bucket")
NEED_AN_EXTRA = {
    "azure": ("ls", "--remote", "az://archive/", "--set", "remote.azure.account.url=https://127.0.0.1:1/account"),
    "parquet": ("export", "demo", *BUCKET, "--format", "parquet", "--to", "exported"),
    "schemas": ("cat", "demo", *BUCKET, "--decode"),
}


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="tierd-package-") as directory:
        work = Path(directory)
        os.chdir(work)
        os.environ.pop("PYTHONPATH", None)  # it may lead to the checkout
        files = copy_checkout(work / "source")
        run(sys.executable, "-m", "build", "--outdir", "dist", "source")  # builds the wheel from the sdist
        (sdist,), (wheel,) = work.glob("dist/*.tar.gz"), work.glob("dist/*.whl")
        check_sdist(sdist, files)
        check_wheel(wheel, files)

        venv.create("venv")
        install(str(wheel), is_compiled=True)
        run("venv/bin/tierd", "demo", "--mib", "16", "--dir", "demo")
        records = read_demo()
        require(bool(records), "the demo has archived nothing")
        check_missing_extras()

        install(str(sdist), is_compiled=False)
        require(read_demo() == records, "the uncompiled source reads other records than the wheel")
        run("venv/bin/tierd", "demo", "--mib", "16")

        install(f"git+file://{work / 'source'}", is_compiled=True)
        require(read_demo() == records, "the installation from git reads other records than the wheel")
        check_second_build(work / "source")
    print("all checks have passed")


def copy_checkout(target: Path) -> set[str]:
    """Commit the working copy of each tracked file to a new repository. Return their paths, with LINKED in `tierd`."""
    names = run("git", "-C", str(ROOT), "ls-files").splitlines()
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    git = ("git", "-C", str(target), "-c", "user.name=test", "-c", "user.email=test@example.org")
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-q", "--no-gpg-sign", "-m", "sources")):
        run(*git, *arguments)
    files = (name for name in names if not (ROOT / name).is_symlink())
    return {f"tierd/{name}" if name.split("/")[0] in LINKED else name for name in files}


def check_sdist(sdist: Path, files: set[str]) -> None:
    with tarfile.open(sdist) as archive:
        packed = {member.name.partition("/")[2] for member in archive if member.isfile()}
    generated = ("PKG-INFO", "setup.cfg", "tierd.egg-info/")
    compare(sdist, omit(packed, generated), omit(files, NOT_IN_SDIST))


def check_wheel(wheel: Path, files: set[str]) -> None:
    with zipfile.ZipFile(wheel) as archive:
        packed = {name for name in omit(archive.namelist(), ("tierd-",)) if not name.endswith(".so")}
    compare(wheel, packed, {name for name in files if name.startswith("tierd/")})


def omit(names: Iterable[str], prefixes: tuple[str, ...]) -> set[str]:
    return {name for name in names if not name.startswith(prefixes)}


def compare(archive: Path, packed: set[str], expected: set[str]) -> None:
    missing, stray = sorted(expected - packed), sorted(packed - expected)
    require(not missing and not stray, f"{archive.name} lacks {missing}, and should not have {stray}")


def install(source: str, *, is_compiled: bool) -> None:
    pip = (sys.executable, "-m", "pip", "--python", "venv/bin/python", "-qq")
    run(*pip, "uninstall", "-y", "tierd")
    compiler = {} if is_compiled else {"CC": "/no/such/compiler"}
    run(*pip, "install", "--no-compile", "-c", str(ROOT / "constraints.txt"), source, env=os.environ | compiler)
    reason = run("venv/bin/python", "-c", "from tierd import native; print(native.explain_uncompiled() or '', end='')")
    print(f"{source}: {run('venv/bin/tierd', '--version').strip()}, {reason or 'compiled'}", flush=True)
    require(is_compiled == (not reason), f"the modules should be {'compiled' if is_compiled else 'uncompiled'}")
    for name in DATA_FILES:
        require(Path("venv", name).exists(), f"{source} does not install {name}")


def read_demo() -> str:
    return run("venv/bin/tierd", "cat", "demo", *BUCKET, "--json")


def check_second_build(checkout: Path) -> None:
    """An upgrade in a checkout must not install the modules that the build of the previous release has left."""
    built = checkout / "build" / f"lib.{sysconfig.get_platform()}-{sys.implementation.cache_tag}" / "tierd"
    built.mkdir(parents=True)
    (built / "removed.py").touch()
    install(str(checkout), is_compiled=False)
    require((built / "api.py").exists(), f"setuptools no longer builds in {built}")
    require(not list(Path("venv").glob("lib/*/site-packages/tierd/removed.py")), "a removed module was installed")


def check_missing_extras() -> None:
    for extra, arguments in NEED_AN_EXTRA.items():
        done = subprocess.run(["venv/bin/tierd", *arguments], capture_output=True, text=True, check=False)  # noqa: S603, S607
        is_clear = done.returncode == 2 and "pip install" in done.stderr and extra in done.stderr
        require(is_clear, f"without the extra {extra}, {arguments[0]} exits with {done.returncode}: {done.stderr}")


def require(condition: bool, failure: str) -> None:
    if not condition:
        sys.exit(failure)


def run(*command: str, env: dict[str, str] | None = None) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=env).stdout  # noqa: S603


if __name__ == "__main__":
    main()
