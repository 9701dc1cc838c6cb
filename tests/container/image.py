"""Builds the Dockerfile with buildah, without a container engine or an image registry. Needs root.

The base is Debian from debootstrap, cached in `~/.cache/tierd-tests`. Packages come from the host's own sources.
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from kit.paths import REPOSITORY
from kit.servers import debian
from kit.servers.debian import output_of

DOCKERFILE = (REPOSITORY / "Dockerfile").read_text()
IMAGE = "localhost/tierd"
_BASE = "localhost/base"
_RELEASE = re.search(r"^ARG BASE=python:\S+-(\w+)", DOCKERFILE, re.MULTILINE)[1]


def build_image(folder):
    """Build IMAGE in *folder*, and return the buildah command that uses the storage there."""
    if os.geteuid() != 0 or not (shutil.which("buildah") and shutil.which("debootstrap")):
        pytest.skip("needs root, buildah and debootstrap")
    buildah = ["buildah", "--storage-driver", "vfs", "--root", f"{folder}/root", "--runroot", f"{folder}/run"]
    base = output_of(*buildah, "from", "scratch").strip()
    output_of(*buildah, "add", base, debian.bootstrap(_RELEASE), "/")
    output_of(*buildah, "add", base, debian.PYTHON, debian.PYTHON)  # This stands in for the official image.
    output_of(*buildah, "run", "--isolation=chroot", base, "ln", "-s", debian.PYTHON / "bin/python3", "/usr/local/bin")
    output_of(*buildah, "commit", "--rm", base, _BASE)
    options = ["--isolation", "chroot", "--pull-never", "--build-arg", f"BASE={_BASE}", *_share_host_settings(folder)]
    output_of(*buildah, "build", *options, "--tag", IMAGE, REPOSITORY)
    return buildah


def _share_host_settings(folder):
    """Return the options that mount the host's settings for apt and pip during the build."""
    files = debian.read_package_settings()
    for target, text in files.items():
        (folder / Path(target).name).write_text(text)
    return [f"--volume={folder / Path(target).name}:{target}:ro" for target in files]
