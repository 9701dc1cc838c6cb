"""Writes the own mode fixtures of recoveries: finished ones, and ones that a later release has to continue."""

import shutil
import sqlite3
from contextlib import closing, contextmanager

from compat.installation import APPLICATION, SECOND_DISK, read_registry, unreachable_bucket
from compat.writers.configuration import OWN, install
from compat.writers.interruption import kill, start_until_killed
from compat.writers.workload import Workload
from kit.clients import transactions
from kit.fault_injection.kill_point import BROKER, TIERER
from kit.harnesses import recovery_host
from kit.harnesses.daemon_ops import expect_startup_refused, until

_CONFIG = 'remote.wal.interval.ms = "1h"\n' + OWN.replace('groups.interval.ms = "100ms"', 'groups.interval.ms = "1h"')
"""A WAL object is written only at startup, at shutdown, and for a record of the topic `cuts`."""
_OFFSETS, _TRANSACTIONS = "__consumer_offsets", "__transaction_state"


@contextmanager
def _serving_until_crash(daemon):
    try:
        yield daemon.start()
    finally:
        kill(daemon)


def _process_across_a_cut(daemon):
    """Run two transactions that write to `a` and `b`, and commit the offsets 10 and 20 of the group `g` in `in`.

    The second has its records at offset 2 before the last cut, and commits after it. Return the producer's identity.
    """
    workload = Workload(daemon.address)
    for topic in ("in", "a", "b"):
        workload.create(topic, {})
    workload.create("cuts", {"tierd.acks.durability": "bucket"})
    workload.write("in", 30)
    producer, host = transactions.producer(daemon.address, APPLICATION), _Host(daemon)
    for offset in (10, 20):
        recovery_host.begin(producer, str(offset).encode(), "a", "b")
        workload.write("cuts", 1)
        recovery_host.commit_input(host, producer, offset)
        recovery_host.wait_for_markers(host)
    producer.close()
    return recovery_host.identify_producer(host)


class _Host:
    """What the functions of `recovery_host` need of a host."""

    def __init__(self, daemon):
        self.daemon, self.address = daemon, daemon.address


def _crash_and_lose(installation, *topics):
    with _serving_until_crash(installation.own_daemon()) as daemon:
        producer = _process_across_a_cut(daemon)
    for topic in topics:
        shutil.rmtree(installation.root / "data" / f"{topic}-0")
    return {"producer": producer}


def write_finished(name, checkout):
    """The directory of `b` was lost with the marker of the second transaction. The next run has reported that."""
    installation = install(name, checkout, _CONFIG)
    ledger = _crash_and_lose(installation, "b")
    with installation.serve() as daemon:
        assert len(daemon.status()["unverified"]) == 3
    return ledger


def write_interrupted(name, checkout):
    """The groups were lost. The next run was killed after it had restored them, and before it had reported anything."""
    installation = install(name, checkout, _CONFIG)
    ledger = _crash_and_lose(installation, _OFFSETS)
    start_until_killed(installation, installation.own_daemon(), BROKER, rf"^pwrite .*/{_TRANSACTIONS}-0/\d+\.log$")
    assert read_registry(installation.root / "state")["recovery.groups"] == '["g"]'
    return ledger


def write_without_bucket(name, checkout):
    """The groups and `new`, which had no upload yet, were lost. The next run could not reach the bucket."""
    installation = install(name, checkout, _CONFIG)
    with _serving_until_crash(installation.own_daemon()) as daemon:
        _process_across_a_cut(daemon)
        workload = Workload(daemon.address)
        workload.create("new", {})
        workload.write("new", 5)
    for topic in (_OFFSETS, "new"):
        shutil.rmtree(installation.root / "data" / f"{topic}-0")
    daemon.forget_runtime_files()
    with unreachable_bucket(installation), _serving_until_crash(daemon):
        assert daemon.stop() == 0
    return {}


def write_offline_coordinator(name, checkout):
    """The directory of `b` was lost, and was recovered while the disk of the transaction coordinator was offline."""
    installation = install(name, checkout, _CONFIG)
    data, second = installation.root / "data", installation.root / SECOND_DISK
    daemon = installation.own_daemon("--data", str(second))
    with _serving_until_crash(daemon):
        producer = _process_across_a_cut(daemon)
        assert daemon.stop() == 0
    for path in [*data.glob("*-0"), *second.glob("*-0")]:
        path.rename((second if path.name == f"{_TRANSACTIONS}-0" else data) / path.name)
    with _serving_until_crash(daemon):
        pass
    shutil.rmtree(data / "b-0")
    unmounted = second.rename(installation.root / "unmounted")
    with _serving_until_crash(daemon):
        assert daemon.stop() == 0
    unmounted.rename(second)
    assert read_registry(installation.root / "state")["recovery.unfenced"] == "[0]"
    return {"producer": producer}


def write_power_failure(name, checkout):
    """The host has rebooted after a crash. A startup before the bucket was mounted has closed the logs cleanly."""
    installation = install(name, checkout, _CONFIG)
    ledger = _crash_and_lose(installation)
    daemon = installation.own_daemon()
    daemon.forget_runtime_files()
    daemon.env["BOOT_ID"] = "0" * 32
    unmounted = (installation.root / "bucket").rename(installation.root / "unmounted")
    expect_startup_refused(daemon)
    unmounted.rename(installation.root / "bucket")
    assert read_registry(installation.root / "state")["recovery.power_failure"]
    return ledger


def write_unconfirmed_claim(name, checkout):
    """One run was killed just after it had written its claim, and the next just before."""
    installation = install(name, checkout, _CONFIG)
    ledger = _crash_and_lose(installation)
    claim = r"^bucket\.put tierd/owner/"
    start_until_killed(installation, installation.own_daemon(), TIERER, claim + r"0+2\.json")  # epoch 1 is a fence
    start_until_killed(installation, installation.own_daemon(), TIERER, claim, after=False)
    with closing(sqlite3.connect(installation.root / "state" / "catalog.sqlite")) as catalog:
        assert catalog.execute("SELECT value FROM meta WHERE key = 'claimed_epoch'").fetchall() == [("2",)]
    return ledger


def write_reused_offsets(name, checkout):
    """A host that was rolled back has assigned the offsets 10 to 14 again. Later, it was replaced with --recover."""
    installation = install(name, checkout, OWN)
    root, earlier = installation.root, installation.root / "earlier"
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        workload.create("plain", {})
        workload.write("plain", 10)
        installation.json("copy", "--wait", "--roll")
    for directory in ("data", "state"):
        shutil.copytree(root / directory, earlier / directory)
    with installation.serve() as daemon:
        Workload(daemon.address, workload.records).write("plain", 10)
        installation.json("copy", "--wait", "--roll")
    for path in (*(root / "data").iterdir(), root / "state"):  # the data directory keeps its inode
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(earlier, root, dirs_exist_ok=True)
    shutil.rmtree(earlier)
    daemon = installation.own_daemon()
    daemon.forget_runtime_files()
    with unreachable_bucket(installation), _serving_until_crash(daemon):
        Workload(daemon.address, workload.snapshot()).write("plain", 5)
        assert daemon.stop() == 0
    with _serving_until_crash(daemon):
        until("the notice is written", lambda: any(root.glob("bucket/tierd/notices/plain-*/*.json")))
        assert daemon.stop() == 0
    with installation.recover():
        pass
    return {"written": workload.records}


def write_no_bucket(name, checkout):
    """The broker `host` has no bucket. `earlier-gaps.json` is its gap file from before the loss was accepted."""
    installation = install(name, checkout, OWN)
    host = installation.root / "host"
    with installation.broker("host") as daemon:
        workload = Workload(daemon.address)
        workload.create("gap", {"segment.ms": "1"})
        for _ in range(3):
            workload.write("gap", 10)
    (host / "data" / "gap-0" / f"{10:020}.log").unlink()
    with installation.broker("host") as daemon:
        (gap_file,) = host.glob("state/set-aside/gap-0/gaps-*.json")
        shutil.copy(gap_file, installation.root / "earlier-gaps.json")
        daemon.run_command("gaps", "accept", "gap-0", "--offsets", "10-19", "--why", "deleted for the test")
    return {"accepted": [10, 20]}
