"""Writes the own mode fixtures with pending deletes, and with the evidence of lost and outdated local files."""

import shutil

from compat.writers.configuration import OWN, install
from compat.writers.workload import Workload, accept_gap
from kit.harnesses.daemon_ops import alter, head, until

_NEVER_MS = "3153600000000"


def write_retention(name, checkout):
    """Three topics start at offset 20, and the bucket still has their first two segments.

    A limit has expired those of `expired` and `kept`, and was then removed from `kept`. A client has trimmed `trimmed`.
    """
    installation = install(name, checkout, 'log.retention.check.interval.ms = "100ms"\n' + OWN)
    bucket, topics = installation.root / "bucket", ("expired", "kept", "trimmed")
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in topics:
            workload.create(topic, {"tierd.delete.delay.ms": _NEVER_MS})
        for _ in range(3):
            for topic in topics:
                workload.write(topic, 10)
            installation.json("copy", "--wait", "--roll")
        written = workload.snapshot()
        workload.delete_records("trimmed", 20)
        for topic in ("expired", "kept"):
            alter(daemon, topic, retention_bytes=str(max(bucket.glob(f"{topic}-*/0/*.log")).stat().st_size))
        until("all have expired", lambda: all(head(bucket, topic)["log_start"] == 20 for topic in topics))
        alter(daemon, "kept", retention_bytes="-1")
        until("the deletes are cancelled", lambda: head(bucket, "kept")["kept_from"] == 0)
    return {"written": written, "log_start": 20}


def write_local_files(name, checkout):
    """The directory `earlier` is a copy of the host from before a setting was lowered and `plain` got ten more records.

    `local` and `gap` have three closed segments and no remote storage. The loss of the second one of `gap` is accepted.
    """
    installation = install(name, checkout, OWN)
    root = installation.root
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        workload.create("plain", {"retention.bytes": "2000000"})
        workload.write("plain", 10)
        for topic in ("local", "gap"):
            workload.create(topic, {"remote.storage.enable": "false", "segment.ms": "1"})
            for _ in range(4):
                workload.write(topic, 10)
        installation.json("copy", "--wait", "--roll")
    (root / "data" / "gap-0" / f"{10:020}.log").unlink()
    with installation.serve():
        accept_gap(installation, workload)
    for directory in ("data", "state"):
        shutil.copytree(root / directory, root / "earlier" / directory)
    with installation.serve() as daemon:
        alter(daemon, "plain", retention_bytes="1000000")
        Workload(daemon.address, workload.records).write("plain", 10)
        Workload(daemon.address).commit("plain", 5)  # the group file has the log ends
        installation.json("copy", "--wait")
    return {"written": workload.records, "retention_bytes": "1000000"}
