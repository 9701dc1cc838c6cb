"""Scripted runs in which transactional producers outlive one mishap, without bucket faults."""

from functools import partial

from simulation import own_mishaps_scenario
from simulation.kernel import kernel
from simulation.wal.setup import disable_wal


class Case(own_mishaps_scenario.Scenario):
    """*durability* is that of the results, or None for a daemon without the WAL."""

    workload_share = 1

    def __init__(self, rng, root, durability):
        if durability is None:
            disable_wal()
        super().__init__(rng, root)
        self.workload.waits_for_bucket = durability == "bucket"
        self.set_up()
        self.workload.commit_everywhere()
        kernel.sleep(6)

    def create_topic(self, node):
        """Only the applications write."""

    def find_disk(self, partition):
        return next(directory for directory in self.owner.data_dirs if (directory / partition).exists())


def _restart(case):
    for is_clean in (False, True):
        with case.workload.in_transactions(), case.stopped(case.owner, is_clean=is_clean):
            kernel.sleep(1)
        case.workload.wait_until_idle()


def _roll_back(case, *, is_snapshot_open=False):
    case.discard_snapshots()
    if is_snapshot_open:
        with case.workload.in_transactions():
            case.take_snapshot(case.owner)
    else:
        case.take_snapshot(case.owner)
    for _ in range(4):
        case.workload.commit_everywhere()
    case.roll_back_host(case.owner)
    assert case.owner.was_rolled_back


def _roll_back_last_seconds(case):
    case.owner.keeps_runtime_files = True
    case.roll_back_last_seconds(case.owner)
    assert case.owner.was_rolled_back


def _lose_disk(case, partition):
    """Transactions have committed since the last cut, and others are open."""
    case.workload.commit_everywhere()
    with case.workload.in_transactions(duration_s=0.3):
        case.lose_disk(case.owner, case.find_disk(partition), is_clean=False)


def _run(mishap, durability, rng, root):
    case = Case(rng, root, durability)
    mishap(case)
    case.finish()


_MISHAPS = {
    "restarts": _restart,
    "a_rollback": _roll_back,
    "a_rollback_into_a_transaction": partial(_roll_back, is_snapshot_open=True),
    "a_rollback_of_seconds": _roll_back_last_seconds,
    "the_disk_with_the_groups": partial(_lose_disk, partition="__consumer_offsets-0"),
    "the_disk_with_the_coordinator": partial(_lose_disk, partition="__transaction_state-0"),
}
_DURABILITIES = {"without_wal": None, "with_wal": "disk", "with_bucket_acks": "bucket"}

CASES = {
    f"producers_outlive_{name}_{suffix}": partial(_run, mishap, durability)
    for name, mishap in _MISHAPS.items()
    for suffix, durability in _DURABILITIES.items()
}
