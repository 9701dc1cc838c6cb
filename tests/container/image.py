"""Builds the Dockerfile with buildah, without a container engine or an image registry. Needs root.

The base is Debian from debootstrap, cached in `~/.cache/tierd-tests`. Packages come from the host's own sources.
"""

import ast
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kit.paths import REPOSITORY

DOCKERFILE = (REPOSITORY / "Dockerfile").read_text()
IMAGE = "localhost/tierd"
_BASE = "localhost/base"
_HOST_CA = "/run/host-ca.pem"
_PIP_OPTIONS = ("index-url", "extra-index-url", "trusted-host", "proxy")
_APT_OPTIONS = ("Acquire::http", "Acquire::https", "Acquire::Check-Date", "Acquire::Check-Valid-Until")


def output_of(*command):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def build_image(folder):
    """Build IMAGE in *folder*, and return the buildah command that uses the storage there."""
    if os.geteuid() != 0 or not (shutil.which("buildah") and shutil.which("debootstrap")):
        pytest.skip("needs root, buildah and debootstrap")
    buildah = ["buildah", "--storage-driver", "vfs", "--root", f"{folder}/root", "--runroot", f"{folder}/run"]
    base = output_of(*buildah, "from", "scratch").strip()
    output_of(*buildah, "add", base, _bootstrap_debian(), "/")
    output_of(*buildah, "commit", "--rm", base, _BASE)
    options = ["--isolation", "chroot", "--pull-never", "--build-arg", f"BASE={_BASE}", *_share_host_settings(folder)]
    output_of(*buildah, "build", *options, "--tag", IMAGE, REPOSITORY)
    return buildah


def _bootstrap_debian():
    """Return a root file system of the release that the Dockerfile uses by default."""
    release = re.search(r"^ARG BASE=debian:(\w+)", DOCKERFILE, re.MULTILINE)[1]
    root = Path.home() / ".cache" / "tierd-tests" / f"debian-{release}"
    if not root.exists():
        root.parent.mkdir(parents=True, exist_ok=True)
        mirrors = output_of("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
        partial = Path(tempfile.mkdtemp(dir=root.parent, prefix="debian-")) / "root"
        output_of("debootstrap", "--variant=minbase", release, partial, *mirrors[:1])
        partial.rename(root)
        partial.parent.rmdir()
    return root


def _share_host_settings(folder):
    """Return the options that mount the host's CAs and its network settings for apt and pip during the build."""
    pip = {"cert": ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"}
    for line in reversed(output_of(sys.executable, "-m", "pip", "config", "list").splitlines()):  # :env: is first
        name, _, value = line.partition("=")
        pip[name.partition(".")[2]] = " ".join(ast.literal_eval(value).split())
    files = {
        _HOST_CA: Path(pip["cert"]).read_text(),
        "/etc/pip.conf": f"[global]\ncert = {_HOST_CA}\n"
        + "".join(f"{k} = {pip[k]}\n" for k in _PIP_OPTIONS if k in pip),
        "/etc/apt/apt.conf": output_of("apt-config", "dump", *_APT_OPTIONS) + f'Acquire::https::CaInfo "{_HOST_CA}";\n',
    }
    for target, text in files.items():
        (folder / Path(target).name).write_text(text)
    return [f"--volume={folder / Path(target).name}:{target}:ro" for target in files]
