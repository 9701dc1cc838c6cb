"""Scripted runs in which the archive of a Kafka cluster is merged or compacted, or gets its last records at a stop."""

from functools import partial

from simulation import mirror_cases, programs, readers, watch_cases
from simulation.kernel import kernel
from simulation.watch_ledger import ClusterLedger


def _compact_archives():
    ClusterLedger.compacts_archive = True
    programs.common_settings["defaults.tierd.archive.compact"] = "true"


def _read_offsets(case):
    return [offset for _, _, offset in readers.cat(case.bucket, ["t"]).records]


def watch_uploads_at_a_clean_stop(rng, root):
    case = watch_cases.Case(rng, root)
    case.produce(3, roll_bytes=10_000)
    for node in case.nodes:
        node.stop()
        assert node.daemon.exit_code == 0
    assert _read_offsets(case) == [0, 1, 2, 3, 4]
    code, report = readers.run_restore(case.bucket)
    assert (code, [row["log_end"] for row in report["partitions"]]) == (0, [5]), report


def watch_stops_without_the_bucket(rng, root):
    case = watch_cases.Case(rng, root)
    case.produce(1, roll_bytes=10_000)
    case.bucket.unreachable.add(case.old.name)
    started_ms = kernel.now_ms
    case.old.stop()
    assert case.old.daemon.exit_code == 0
    assert kernel.now_ms - started_ms < 25_000


def watch_leader_changes_during_a_merge(rng, root):
    """The old leader's manifest arrives after the new leader has taken the partition over."""
    case = watch_cases.Case(rng, root)

    def elect():
        case.elect()
        case.produce(1)
        case.archive(case.new)

    case.before(case.old, "put", ".rsm-manifest", elect)
    case.old.command("compact")
    assert case.partition.state.leader == case.new.broker.id
    assert case.new.command("compact")[0] == 0, case.new.last_output
    case.finish()
    assert _read_offsets(case) == [0, 1, 2]


def watch_election_discards_a_value_that_has_superseded_an_archived_one(rng, root):
    _compact_archives()
    case = watch_cases.Case(rng, root, is_compacted=True)
    case.stall_follower()
    case.produce(2)
    kernel.sleep(1)
    case.archive(case.old)
    assert case.old.command("compact")[0] == 0, case.old.last_output
    assert _read_offsets(case) == [3]
    case.elect()
    kernel.sleep(15)
    case.copy(case.new)
    (unverified,) = readers.status(case.bucket)["unverified"]
    assert (unverified["start"], unverified["stop"]) == (0, 2)


def archive_is_compacted_only_on_request(rng, root, *, mode, is_requested):
    if is_requested:
        _compact_archives()
    if mode == "mirror":
        case = mirror_cases.Case(rng, root, is_compacted=True)
        case.produce("kk")
        assert case.copy(case.mirror)[0] == 0
    else:
        case = watch_cases.Case(rng, root, is_compacted=True)
    kernel.sleep(20)
    assert _read_offsets(case) == [0, 1]  # the recovery point has not passed them far enough
    kernel.skip(130)
    kernel.sleep(90)
    assert _read_offsets(case) == ([1] if is_requested else [0, 1])


CASES = {
    **{
        case.__name__: case
        for case in (
            watch_uploads_at_a_clean_stop,
            watch_stops_without_the_bucket,
            watch_leader_changes_during_a_merge,
            watch_election_discards_a_value_that_has_superseded_an_archived_one,
        )
    },
    **{
        f"{mode}_archive_{outcome}": partial(archive_is_compacted_only_on_request, mode=mode, is_requested=is_requested)
        for mode in ("mirror", "watch")
        for outcome, is_requested in {"is_compacted": True, "keeps_its_history": False}.items()
    },
}
