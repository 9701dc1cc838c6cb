"""A private systemd, as PID 1 of new namespaces that cannot write to the host. Needs root; stopped by process id."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kit.harnesses import daemon_ops
from kit.paths import REPOSITORY

SYSTEMD = "/lib/systemd/systemd"
NAMESPACES = ("--fork", "--kill-child", "--pid", "--mount", "--cgroup", "--uts", "--ipc")

# To protect the host, everything is read-only except overlays on a tmpfs, and none of the host's units are visible. The
# host's sysinit.target would empty /tmp.
TARGETS = ("basic", "network-online", "nothing", "shutdown", "sysinit")
UNITS = "/run/units"
SHARED = "/run/shared"
BEGIN = f"""set -eu
mount --make-rprivate /
mount -t tmpfs tmpfs /run
if [ -n "$1" ]; then mkdir {SHARED}; mount --bind "$1" {SHARED}; fi
mount -o remount,bind,ro /
for place in etc tmp var/lib var/tmp; do
    mkdir -p /run/layers/$place/up /run/layers/$place/work
    mount -t overlay overlay -o lowerdir=/$place,upperdir=/run/layers/$place/up,workdir=/run/layers/$place/work /$place
done
mount -t proc proc /proc
mount -t tmpfs -o mode=755 tmpfs /etc/systemd/system
mkdir {UNITS}
for name in {" ".join(TARGETS)}; do printf '[Unit]\\nDescription=%s\\n' $name > {UNITS}/$name.target; done
exec env -i container=other PATH="$PATH" SYSTEMD_UNIT_PATH={UNITS}:/etc/systemd/system {SYSTEMD} \\
    --system --unit=nothing.target --log-target=null
"""


@dataclass(frozen=True)
class Systemd:
    """A running instance. `root` is its file system as seen from this process."""

    pid: int

    @property
    def root(self) -> Path:
        return Path(f"/proc/{self.pid}/root")

    def call(self, *command: str, expect: int | None = 0, timeout_s: float = 180) -> str:
        """Run a command in its namespaces and return the output."""
        done = subprocess.run(
            ["nsenter", "--target", str(self.pid), "--mount", "--pid", "--cgroup", "--uts", "--ipc", *command],
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert expect is None or done.returncode == expect, (command, done.returncode, done.stdout, done.stderr)
        return done.stdout

    def unit_property(self, unit: str, name: str) -> str:
        """Return one property of a unit."""
        return self.call("systemctl", "show", "--value", "--property", name, unit).strip()


def unavailable_reason() -> str | None:
    """Return the reason why systemd cannot be started here, or None."""
    if os.geteuid() != 0:
        return "needs root"
    if not all(shutil.which(name) for name in ("unshare", "nsenter", "systemctl")) or not Path(SYSTEMD).exists():
        return "needs systemd and util-linux"
    return None


@contextmanager
def running(shared: Path | None = None) -> Iterator[Systemd]:
    """Run systemd. *shared* is the only directory of the host that it can write to; it appears at SHARED."""
    outer = subprocess.Popen(["unshare", *NAMESPACES, "sh", "-c", BEGIN, "sh", str(shared or "")])
    try:
        children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
        first = int(daemon_ops.until("systemd starts", lambda: children.read_text().split())[0])
        systemd = Systemd(first)
        daemon_ops.until("systemd listens", lambda: (systemd.root / "run/systemd/private").exists())
        yield systemd
    finally:
        outer.kill()
        outer.wait(60)


def bind_path_settings() -> str:
    """Return unit settings that expose this Python installation and the repository, even if they are under /home."""
    paths = dict.fromkeys([sys.prefix, sys.base_prefix, str(REPOSITORY)])
    return "ProtectHome=tmpfs\nBindReadOnlyPaths=" + " ".join(paths)
