"""Writes the fixtures whose newest records and group offsets are only in the write-ahead log."""

import json
import shutil

from compat.installation import RESTORE_ALL, RESTORE_CONSISTENT, VERIFY, read_wal
from compat.writers.configuration import MIRROR, OWN, TRANSFORMED, install
from compat.writers.interruption import kill, run_until_killed
from compat.writers.workload import Workload, mark_time, wait_for, write_round
from kit.harnesses.daemon_ops import until

_WAL = 'remote.wal.interval.ms = "200ms"\n'
_UNVERIFIED_REQUESTS = 8
"""Enough for the last few objects of the WAL."""
_TRANSFORMED = [f"--set={setting}" for setting in TRANSFORMED]


def _without_periodic_group_files(config):
    return config.replace('remote.groups.interval.ms = "100ms"', 'remote.groups.interval.ms = "1d"')


def _wait_until_logged(installation, daemon, topics):
    ends = {topic: daemon.partition(topic)["log_end"] for topic in topics}

    def is_logged():
        return ends.items() <= {(row.topic, row.logged_end) for row in read_wal(installation).state.values()}

    until("the WAL has all records", is_logged)


def _take_over_with_late_objects(installation):
    """Run a first owner whose last objects reach the bucket only after its successor has started.

    Return the running successor, and the records that it has.
    """
    bucket, earlier = installation.root / "bucket", installation.root / "earlier-bucket"
    first = installation.own_daemon()
    try:
        workload = Workload(first.start().address)
        for topic in ("plain", "transactions", "trimmed", "deleted"):
            workload.create(topic, {})
        workload.write("plain", 10)
        for group in ("kept", "moved", "removed"):
            workload.commit("plain", 5, group)
        installation.json("copy", "--wait", "--roll")
        mark_time()  # the writer becomes idle
        shutil.copytree(bucket, earlier)
        Workload(first.address, workload.snapshot()).write("plain", 30)
        _wait_until_logged(installation, first, ["plain"])
    finally:
        kill(first)
    in_time = {path.name for path in earlier.glob("tierd/wal/*")}
    late = {path: path.read_bytes() for path in bucket.glob("tierd/wal/*") if path.name not in in_time}
    shutil.rmtree(bucket)
    earlier.rename(bucket)
    installation.lose_host()
    successor = installation.own_daemon("--recover", "--take-over", *_TRANSFORMED).start()
    for path, content in late.items():
        path.write_bytes(content)
    return successor, workload.records


def write_own_wal(name, checkout):
    """Own mode was killed. Its segments have only the first ten records of `plain`, and a group file from that time.

    The WAL has encrypted and void objects, transactions of each outcome, and deletions of records, a topic and a group.
    A restore was interrupted before the transaction `later` was committed, and a verification within the WAL.
    """
    installation = install(name, checkout, _WAL + _without_periodic_group_files(OWN))
    daemon, records = _take_over_with_late_objects(installation)
    try:
        workload = Workload(daemon.address, records)
        topics = list(records)
        for topic in ("plain", "trimmed", "deleted"):
            workload.write(topic, 10)
        workload.write("transactions", 5, commit=True)
        workload.write("transactions", 5, commit=False)
        commit_later = workload.begin("later", ["transactions", "trimmed"])
        _wait_until_logged(installation, daemon, topics)
        wait_for(workload.admin.delete_topics(["deleted"]))
        topics.remove("deleted")
        del records["deleted"]
        workload.delete_records("trimmed", 4)
        workload.write("plain", 10)
        _wait_until_logged(installation, daemon, topics)
        run_until_killed(installation, RESTORE_ALL, r"^replace .*/restored/log-start-offset-checkpoint$")

        commit_later()
        wait_for(workload.admin.delete_consumer_groups(["removed"]))
        workload.commit("plain", 25, "moved")
        workload.begin("open", ["transactions"])
        _wait_until_logged(installation, daemon, topics)
        workload.write("plain", 10)
        _wait_until_logged(installation, daemon, topics)
        mark_time()  # the writer becomes idle
        until("the WAL record names the last object", lambda: (wal := read_wal(installation)).record.last == wal.last)
    finally:
        kill(daemon)
    _verify_part_of_wal(installation)
    return {"written": records, "offsets": {"kept": 5, "moved": 25, "removed": None}}


def _verify_part_of_wal(installation):
    requests = installation.run_checked("verify --deep REMOTE")["requests"]
    installation.run_line(f"{VERIFY} --budget-requests {requests - _UNVERIFIED_REQUESTS}")
    cursor = json.loads((installation.root / "progress" / "verify.json").read_text())["wal"]
    assert cursor["after"]["epoch"] == cursor["last"]["epoch"], cursor


def write_mirror_wal(name, checkout):
    """A mirror was killed. Only its WAL has the last records, their recovery point, and the group's last commit."""
    installation = install(name, checkout, _WAL + _without_periodic_group_files(MIRROR))
    with installation.source() as source:
        workload = Workload(source.address)
        for topic in ("plain", "transactions"):
            workload.create(topic, {})
        workload.write("plain", 10)
        workload.commit("plain", 5)
        mirror = installation.mirror_daemon(source.address, *_TRANSFORMED)
        try:
            mirror.start()
            installation.json("copy", "--wait", "--roll")
            write_round(workload, ["plain"])
            workload.commit("plain", 15)
            written_ms = mark_time()
            workload.create("unrelated", {})

            def is_recoverable():
                workload.write("unrelated", 1)  # an idle mirror advances its recovery point only by node reports
                preview = installation.run_checked(f"{RESTORE_CONSISTENT} --dry-run")
                return preview["consistent"]["end_ms"] > written_ms

            until("the recovery point has passed all records", is_recoverable, timeout_s=300)
            del workload.records["unrelated"]
        finally:
            kill(mirror)
    return {"written": workload.records, "group_offset": 15}
