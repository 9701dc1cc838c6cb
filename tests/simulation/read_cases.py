"""Scripted runs for selections that a seed rarely combines with a loss or a wrong clock."""

from functools import partial
from itertools import product
from unittest.mock import patch

from simulation import mirror_cases, own_cases, readers
from simulation.group_commits import GroupCommits
from simulation.kafka import cluster
from simulation.kernel import kernel
from simulation.own_scenario import Transaction
from simulation.reads.frozen_archive import FrozenArchive, Missing, Report
from simulation.reads.replay import Replay
from simulation.reads.selection import Selection
from simulation.target import clients

_SCHEMA_LOG_REPLAYS = 10


def _freeze(case):
    return FrozenArchive(case.bucket, case.ledger, case.checker.topic_of, case.rng)


def filters_skip_a_marker_in_place_of_a_lost_record(rng, root):
    """The times and keys of its segment say nothing about the lost record."""
    case = mirror_cases.Case(rng, root, settings={"remote.index.topics": "t", "remote.index.interval.ms": 20_000})
    first, second = cluster.Transaction(100, 0), cluster.Transaction(101, 0)
    case.produce("a", first)
    lost_ms = kernel.now_ms
    case.produce("b", second)
    case.end(first, commit=True)
    case.wait_for_mirror()
    case.mirror.crash()
    case.end(second, commit=True)
    case.produce("cd")
    case.cluster.delete_records(case.partition, 2)
    case.start()
    assert case.wait_for_mirror()["gaps"] == [[1, 2]]
    case.mirror.command("copy", "--roll", "--wait", "--timeout", "30s")
    kernel.sleep(25)
    assert case.bucket.keys(".keys")
    archive = _freeze(case)
    filters = ("--since", lost_ms + 60_000), ("--until", lost_ms - 60_000), ("--key", "b")
    for selection, shape in product(filters, [(), ("--order", "time"), ("--last", 5)]):
        report = Report.from_cat(archive.run("cat", "t", *selection, *shape))
        assert report.missing == [Missing(0, 1, 2)], (selection, shape, report)


def restore_ends_at_a_marker_from_a_fast_clock(rng, root):
    """The transaction after it is cut off in that partition, so it must be in the other one too."""
    case = own_cases.Case(rng, root)
    node = case.a
    case.add_topic(node, "other")
    for offset_s, topics in ((7_200, ["t"]), (0, ["t", "other"])):
        kernel.set_clock(node.name, offset_s)
        transaction = Transaction(node)
        for topic in topics:
            case.produce(node, (topic, 0), transaction)
        transaction.end(commit=True)
        kernel.sleep(1)
        assert node.copy()[0] == 0
    _, report = readers.run_restore(case.bucket, "--no-consistent", "--until", kernel.now_ms)
    ends = {row["topic"]: row["log_end"] for row in report["partitions"]}
    assert len({entry.offset < ends[entry.topic] for entry in transaction.entries}) == 1, ends


def replayed_state_follows_a_lost_segment_and_is_deleted(rng, root):
    """A loss before the selection holds nothing back, so the records of the first run stay valid."""
    case = own_cases.Case(rng, root)
    lost_keys = case.bucket.keys(".log")
    selection = Selection(from_offset=len(case.ledger.entries), latest_per_key=True)
    case.archive(case.a)
    first = _freeze(case).copy(rng, lost_keys)
    case.erase(case.a)
    later = _freeze(case)
    clients.connect()
    commits = GroupCommits(rng, case.nodes, None)
    Replay(first, rng, commits, lambda: later, search=(first.topics[0], selection)).check_rerun()


def schema_log_is_replayed_once_through_kills_and_late_requests(rng, root):
    """Its records are sent outside of the transactions, so a run may find some that no checkpoint counts."""
    case = own_cases.Case(rng, root)
    archives = []
    for _ in range(3):
        case.archive(case.a)
        archives.append(_freeze(case))
    clients.connect()
    commits = GroupCommits(rng, case.nodes, None)
    first, *later = archives
    with patch.object(clients, "is_schema_log", return_value=True):
        for _ in range(_SCHEMA_LOG_REPLAYS):
            Replay(first, rng, commits, partial(next, iter(later), later[-1])).check()


CASES = {
    function.__name__: function
    for function in list(globals().values())
    if getattr(function, "__module__", None) == __name__ and function.__name__[0].islower()
}
