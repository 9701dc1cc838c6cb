"""Writes the fixture `gaps`: a transaction whose outcome was lost, and a replay that has passed an accepted gap."""

from compat.installation import REPLAY_GAP
from compat.writers.configuration import OWN, install
from compat.writers.workload import Workload, accept_gap
from kit.harnesses.daemon_ops import alter


def write_gaps(name, checkout):
    """Two topics have lost a segment before they had remote storage.

    That of `undecided` had the abort marker for offsets 10 to 14, and the topic is still only local. The loss in `gap`
    is accepted, and a replay has sent all but its last ten records.
    """
    installation = install(name, checkout, OWN)
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("gap", "undecided"):  # each batch gets a segment
            workload.create(topic, {"remote.storage.enable": "false", "segment.ms": "1"})
        for commit in (None, False, None, None):
            workload.write("gap", 10)
            workload.write("undecided", 10 if commit is None else 5, commit=commit)
    for topic, base in {"gap": 10, "undecided": 15}.items():
        files = list(installation.root.glob(f"data/{topic}-0/{base:020}.*"))
        assert files, f"no segment of {topic} starts at offset {base}"
        for path in files:
            path.unlink()
    with installation.serve() as daemon:
        workload = Workload(daemon.address, workload.records)
        alter(daemon, "gap", remote_storage_enable="true")
        installation.json("copy", "--wait", "--roll", code=3)  # it reports the gap
        accept_gap(installation, workload)
        installation.json("copy", "--wait", "--roll")
        installation.run_checked(REPLAY_GAP, daemon.address)
        workload.write("gap", 10)
        installation.json("copy", "--wait", "--roll")
    return {"written": workload.records, "accepted": [10, 20], "undecided": [10, 15], "lost": [15, 16]}
