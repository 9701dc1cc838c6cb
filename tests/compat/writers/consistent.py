"""Writes the fixtures of consistent recoveries that a release has begun, from a mirror whose archive has then grown."""

import shutil
import time
from contextlib import contextmanager

from compat.installation import REPLAY_CONSISTENT, RESTORE_CONSISTENT
from compat.writers.configuration import MIRROR, install
from compat.writers.interruption import run_until_killed
from compat.writers.workload import Workload, mark_time
from kit.harnesses.daemon_ops import until

_TOPICS = ("left", "right")
_SNAPSHOT_LAG_S = 15
"""More than the time by which a snapshot of the group offsets may have to precede a cut."""


@contextmanager
def _mirroring(installation):
    """Yield the workload of the source, and the mirror. Only the bucket is kept."""
    with installation.source() as source:
        workload = Workload(source.address)
        for topic in _TOPICS:
            workload.create(topic, {})
        with installation.mirror(source.address) as mirror:
            yield workload, mirror
    installation.lose_host()
    shutil.rmtree(installation.root / "source")


def _write_to_both(workload, transaction):
    workload.begin(transaction, _TOPICS)()
    for topic in _TOPICS:
        workload.write(topic, 5)


def write_replay(name, checkout):
    """A replay to the first of two times has left out the transaction `late`, which is committed after both."""
    installation, cuts = install(name, checkout, MIRROR), []
    with _mirroring(installation) as (workload, _):
        _write_to_both(workload, "early")
        commit_late = workload.begin("late", _TOPICS)
        for transaction in ("first", "second"):
            _write_to_both(workload, transaction)
            cuts.append({"records": workload.snapshot(), "until_ms": mark_time()})
        commit_late()
        mark_time()
        installation.json("copy", "--wait", "--roll")
    with installation.broker("target") as target:
        installation.run_checked(f"{REPLAY_CONSISTENT} --until {cuts[0]['until_ms']}", target.address)
    return {"written": workload.records, "cuts": cuts}


def write_restore(name, checkout):
    """A restore was killed after its first partition. At that time, only `left` had the transaction `split` archived.

    The group's later offset is also within the restored log, so only the time of the cut keeps it out.
    """
    installation = install(name, checkout, MIRROR)
    installation.configure_topic("left", {"tierd.archive.max.age.ms": "1s"})
    with _mirroring(installation) as (workload, mirror):
        _write_to_both(workload, "early")
        workload.commit("right", 3)
        restored = workload.snapshot()
        time.sleep(_SNAPSHOT_LAG_S)
        installation.json("copy", "--wait", "--roll")
        mark_time()
        _write_to_both(workload, "split")
        end = workload.records["left"][-1][0] + 1
        until("`left` is archived", lambda: mirror.partition("left")["copied_to"] == end)
        run_until_killed(installation, RESTORE_CONSISTENT, r"^replace .*/restored/(left|right)-0$")
        workload.commit("right", 6)
        mark_time()
        installation.json("copy", "--wait", "--roll")
    return {"written": workload.records, "restored": restored, "group_offset": 3}
