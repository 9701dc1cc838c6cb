"""A one-node Ceph cluster with a RADOS Gateway for tests: in memory, on loopback ports, stopped by process id.

Needs Debian's `radosgw`, `ceph-mon` and `ceph-osd`. It accepts the same credentials as `kit.servers.seaweedfs`.
"""

import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from kit.ports import free_ports
from kit.servers.minio import S3Server, wait_until_ready
from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY

START_S = 300
_PROGRAMS = ("ceph", "ceph-mon", "ceph-osd", "monmaptool", "radosgw", "radosgw-admin")
_CONFIG = """\
[global]
fsid = {fsid}
mon host = v2:127.0.0.1:{mon_port}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
ms mon client mode = crc
auth cluster required = none
auth service required = none
auth client required = none
run dir = {folder}
crash dir = {folder}
admin socket =
log file = {folder}/$name.log
mon cluster log file = {folder}/cluster.log
mon data = {folder}/mon
mon data avail crit = 1
osd data = {folder}/osd
osd objectstore = memstore
memstore device bytes = 4294967296
osd crush chooseleaf type = 0
osd pool default size = 1
osd pool default pg num = 1
osd pool default pgp num = 1
osd pool default pg autoscale mode = off
rgw data = {folder}/rgw
rgw frontends = beast endpoint=127.0.0.1:{s3_port}
rgw thread pool size = 32
"""


def is_installed() -> bool:
    return all(shutil.which(program) for program in _PROGRAMS)


@contextmanager
def running() -> Iterator[S3Server]:
    """Start an empty cluster. It is ready when the block begins, and is stopped and removed afterwards."""
    mon_port, s3_port = free_ports(2)
    fsid = str(uuid.uuid4())
    with tempfile.TemporaryDirectory(prefix="tierd-ceph-") as name, ExitStack() as daemons:
        folder = Path(name)
        config, monmap, log = folder / "ceph.conf", folder / "monmap", folder / "daemons.out"
        config.write_text(_CONFIG.format(fsid=fsid, folder=folder, mon_port=mon_port, s3_port=s3_port))
        for data in ("mon", "osd", "rgw"):
            (folder / data).mkdir()

        def run(program: str, *arguments: str | Path) -> None:
            command = [program, "-c", config, *arguments]
            done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=False)
            assert done.returncode == 0, (command, done.stdout, done.stderr)

        def start(program: str, *arguments: str) -> subprocess.Popen[bytes]:
            with log.open("ab") as output:
                process = subprocess.Popen([program, "-c", config, "-f", *arguments], stdout=output, stderr=output)
            daemons.callback(process.wait)
            daemons.callback(process.kill)
            return process

        run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", f"[v2:127.0.0.1:{mon_port}]", monmap)
        run("ceph-mon", "--mkfs", "-i", "a", "--monmap", monmap)
        start("ceph-mon", "-i", "a", "--public-addr", f"v2:127.0.0.1:{mon_port}")
        osd_id = str(uuid.uuid4())
        run("ceph", "osd", "new", osd_id)
        run("ceph-osd", "--mkfs", "-i", "0", "--osd-uuid", osd_id)
        start("ceph-osd", "-i", "0")
        user = ("--uid", "test", "--display-name", "test", "--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY)
        run("radosgw-admin", "user", "create", *user)
        gateway = start("radosgw")
        server = S3Server(f"http://127.0.0.1:{s3_port}", folder, gateway.pid)
        wait_until_ready(server, gateway, log, START_S)
        yield server
