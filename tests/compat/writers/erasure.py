"""Writes the fixtures of unfinished erasures. The topic `erased` is the target, and `plain` must stay as it is."""

from concurrent.futures import ThreadPoolExecutor

from compat.writers.configuration import OWN, install
from compat.writers.interruption import holding_tierer_lock, serve_until_killed
from compat.writers.workload import Workload, mark_time
from kit.fault_injection.kill_point import BROKER, TIERER


def _install_with_two_segments(name, checkout):
    """The first segment is only in the bucket. The delete delay never ends, so only the erasure deletes objects."""
    installation = install(name, checkout, OWN)
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("erased", "plain"):
            workload.create(topic, {"tierd.delete.delay.ms": "3153600000000"})
        _archive_round(installation, workload)
        installation.json("evict")
        _archive_round(installation, workload)
    return installation, workload.records


def _archive_round(installation, workload):
    for topic in workload.records:
        workload.write(topic, 10)
    installation.json("copy", "--wait", "--roll")


def write_journaled(name, checkout):
    """An erasure with --before that only the journal knows. One archived and one local segment are not part of it."""
    installation, records = _install_with_two_segments(name, checkout)
    before_ms = mark_time()
    with serve_until_killed(installation, BROKER, r"^replace .*/erasures\.json$") as daemon:
        workload = Workload(daemon.address, records)
        _archive_round(installation, workload)
        workload.write("erased", 10)
        installation.run("erase", "erased", "--before", before_ms, "--yes", *installation.config)
    return {"written": workload.records, "erased_to": 20}


def write_halfway(name, checkout):
    """An erasure of the whole topic whose tierer was killed after its first delete. Ten records were appended later."""
    installation, records = _install_with_two_segments(name, checkout)
    with serve_until_killed(installation, TIERER, r"^bucket\.delete erased-") as daemon, ThreadPoolExecutor() as pool:
        workload = Workload(daemon.address, records)
        workload.write("erased", 10)
        pool.submit(installation.run, "erase", "erased", "--yes", *installation.config)
        with holding_tierer_lock(daemon):
            workload.write("erased", 10)
            daemon.kill()
    return {"written": records, "erased_to": 30}
