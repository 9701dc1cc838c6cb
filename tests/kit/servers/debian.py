"""A fresh Debian from debootstrap, and a disposable copy of it that boots in systemd-nspawn. Needs root.

The root file systems are cached in `~/.cache/tierd-tests`. Packages come from the host's own sources.
"""

import ast
import os
import shutil
import ssl
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from kit.harnesses.daemon_ops import until
from kit.servers.systemd import Systemd

SHARED = "/mnt"
PYTHON = Path(sys.base_prefix).resolve()
"""Debian lacks the Python that tierd needs, so its copies get the one that runs the tests."""
_HOST_CA = "/opt/host-ca.pem"
_PIP_OPTIONS = ("index-url", "extra-index-url", "trusted-host", "proxy")
_APT_OPTIONS = ("Acquire::http", "Acquire::https", "Acquire::Check-Date", "Acquire::Check-Valid-Until")


def output_of(*command):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def can_boot():
    return os.geteuid() == 0 and all(map(shutil.which, ("debootstrap", "systemd-nspawn", "nsenter")))


def bootstrap(release, *packages):
    """Return a minimal root file system of *release* with *packages*. Do not change it."""
    root = Path.home() / ".cache" / "tierd-tests" / "-".join(["debian", release, *packages])
    if not root.exists():
        root.parent.mkdir(parents=True, exist_ok=True)
        mirrors = output_of("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
        included = [f"--include={','.join(packages)}"] if packages else []
        partial = Path(tempfile.mkdtemp(dir=root.parent, prefix="debian-")) / "root"
        output_of("debootstrap", "--variant=minbase", *included, release, partial, *mirrors[:1])
        partial.rename(root)
        partial.parent.rmdir()
    return root


def read_package_settings():
    """Return the files, by path, that give apt and pip the host's CAs and network settings."""
    pip = {"cert": ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"}
    for line in reversed(output_of(sys.executable, "-m", "pip", "config", "list").splitlines()):  # :env: is first
        name, _, value = line.partition("=")
        pip[name.partition(".")[2]] = " ".join(ast.literal_eval(value).split())
    return {
        _HOST_CA: Path(pip["cert"]).read_text(),
        "/etc/pip.conf": f"[global]\ncert = {_HOST_CA}\n"
        + "".join(f"{k} = {pip[k]}\n" for k in _PIP_OPTIONS if k in pip),
        "/etc/apt/apt.conf": output_of("apt-config", "dump", *_APT_OPTIONS) + f'Acquire::https::CaInfo "{_HOST_CA}";\n',
    }


@contextmanager
def booted(folder, shared, *writable):
    """Boot a copy of Debian 12 in *folder*. It uses the host's network, and can read *shared* at SHARED.

    The *writable* directories appear under their own paths.
    """
    root = folder / "root"
    output_of("cp", "--archive", bootstrap("bookworm", "systemd", "systemd-sysv"), root)
    for target, text in (read_package_settings() | {"/etc/hosts": Path("/etc/hosts").read_text()}).items():
        (root / target[1:]).write_text(text)
    # Without these two options, nspawn would need a systemd on the host.
    command = ["systemd-nspawn", "--register=no", "--keep-unit", "--boot", "--console=pipe", f"--directory={root}"]
    options = ["--machine=storage-1", "--resolv-conf=copy-host", f"--bind-ro={shared}:{SHARED}"]
    options += [f"--bind-ro={PYTHON}", *(f"--bind={path}" for path in writable)]
    with (folder / "console.log").open("w") as log:
        nspawn = subprocess.Popen([*command, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        host = Systemd(until("systemd starts", lambda: _find_systemd(nspawn)))
        host.call("systemctl", "is-system-running", "--wait", expect=None)
        yield host
    finally:
        nspawn.terminate()
        nspawn.wait(120)
        shutil.rmtree(root)


def _find_systemd(nspawn):
    assert nspawn.poll() is None, "systemd-nspawn has failed; see console.log"
    children = Path(f"/proc/{nspawn.pid}/task/{nspawn.pid}/children").read_text().split()
    contained = (pid for pid in children if os.path.exists(f"/proc/{pid}/root/run/host/container-manager"))
    return next((int(pid) for pid in contained if os.path.exists(f"/proc/{pid}/root/run/systemd/private")), None)
