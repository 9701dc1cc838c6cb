"""Scripted runs of a mirror with the WAL, for faults that seeds have found."""

from simulation import readers
from simulation.kafka.cluster import Transaction
from simulation.kafka.groups import GroupCoordinator
from simulation.kernel import kernel
from simulation.mirror_cases import Case
from simulation.snapshots import remove
from simulation.wal import checks, recoveries
from simulation.wal.setup import INTERVAL

_SETTINGS = {INTERVAL: 2_000, "remote.head.interval.ms": 600_000, "defaults.local.retention.ms": 3_600_000}
_WITHOUT_UPLOADS = _SETTINGS | {"defaults.tierd.copy.lag.ms": 600_000}


def _require_recorded_loss(case, start, stop):
    """`verify` must report the offsets once, and not as damage to the WAL."""
    case.network.is_down = False
    kernel.sleep(20)
    case.mirror.crash()
    ranges = (found for row in readers.verify(case.bucket.snapshot())["partitions"] for found in row["ranges"])
    failures = [
        (item["start"], item["stop"], "wal" in item["kinds"]) for item in ranges if item["verdict"] == "FAILURE"
    ]
    assert failures == [(start, stop, False)], failures
    case.checker.check_snapshot()
    restored = recoveries.restore_mirror(case.bucket.snapshot(), case.ledger)
    assert any(restored.missing.covers(topic, 0, start) for topic in case.ledger.topics), restored
    assert max(restored.offsets.values()) >= stop, restored


def _expire_unfetched_records(case):
    case.produce("ab")
    case.wait_for_mirror()
    case.mirror.command("copy", "--roll", "--wait")
    case.network.is_down = True
    kernel.sleep(2)
    case.produce("cde")
    case.cluster.delete_records(case.partition, 4)
    _require_recorded_loss(case, 2, 4)


def mirror_wal_passes_a_gap_before_the_uploads(rng, root):
    _expire_unfetched_records(Case(rng, root, settings=_WITHOUT_UPLOADS))


def mirror_wal_follows_an_empty_segment(rng, root):
    """The gap is uploaded before the next cut, as a segment that only the next head records."""
    _expire_unfetched_records(Case(rng, root, settings=_SETTINGS))


def mirror_wal_has_a_marker_in_a_gap(rng, root):
    """The mirror's own marker has the only lost offset, and the partition has no head yet."""
    case, first, second = Case(rng, root, settings=_WITHOUT_UPLOADS), Transaction(100, 0), Transaction(101, 0)
    case.produce("a", first)
    case.produce("b", second)
    case.end(first, commit=True)
    case.wait_for_mirror()
    case.network.is_down = True
    case.end(second, commit=True)
    case.produce("cd")
    case.cluster.delete_records(case.partition, 2)
    _require_recorded_loss(case, 1, 2)


def mirror_wal_is_copied_with_a_head_from_before_a_gap(rng, root):
    """Nothing in the copy explains the missing offsets, so a consistent cut must precede them."""
    case = Case(rng, root, settings=_SETTINGS)
    case.produce("ab")
    case.copy(case.mirror)
    kernel.sleep(70)
    earlier = case.bucket.snapshot()
    case.network.is_down = True
    kernel.sleep(2)
    case.produce("cde")
    case.cluster.delete_records(case.partition, 4)
    case.network.is_down = False
    kernel.sleep(20)
    case.mirror.command("copy", "--roll", "--wait")
    kernel.sleep(70)
    copy = case.bucket.snapshot()
    for info in earlier.store.list("tierd/partitions/"):
        copy.store._objects[info.key] = earlier.store._objects[info.key]
    code, report = readers.run_restore(copy, "--topic", "t")
    absent = [(item["start"], item["stop"]) for item in report["consistent"]["absent"]]
    assert (code, absent, report["partitions"][0]["log_end"]) == (1, [(2, 4)], 2), report["consistent"]


def mirror_wal_is_cleaned_up_while_offsets_of_deleted_topics_expire(rng, root):
    """Their expiry after a week changes the groups snapshot, and so adds objects to the WAL of an idle mirror."""
    case = Case(rng, root, settings=_SETTINGS | {"remote.groups.interval.ms": 10_000})
    groups = GroupCoordinator(case.cluster)
    topics = [case.cluster.create_topic(f"t{number}", 1) for number in range(5)]
    for topic in topics:
        groups.commit("g", topic.partitions[0], 0)
    kernel.sleep(30)
    for topic in topics:
        case.cluster.delete_topic(topic)
        kernel.sleep(30)
        case.pass_day()
    case.produce("a")
    kernel.sleep(5)
    checks.require_cleanup(case.mirror)


def mirror_wal_has_only_the_start_of_a_lost_segment(rng, root):
    """The startup uploads that start, so the gap in the local log begins below the uploaded end."""
    case = Case(rng, root, settings=_WITHOUT_UPLOADS | {"defaults.internal.segment.bytes": 250})
    case.produce("abcd")
    case.wait_for_mirror()
    case.bucket.unreachable.add(case.mirror.name)
    case.produce("efgh")
    case.wait_for_mirror()
    case.mirror.stop()
    case.bucket.unreachable.clear()
    remove(case.mirror.data / "t-0" / f"{3:020}.log")
    case.mirror.settings["defaults.tierd.copy.lag.ms"] = 0
    case.start()
    case.converge()
    assert not case.mirror.observe()["problems"]


CASES = {name: function for name, function in list(globals().items()) if name.startswith("mirror_wal_")}
