"""Scripted promotions of a mirror that lacks some output of a group. The group reads `other` and writes `t`."""

import json
from functools import partial
from unittest.mock import patch

from simulation import kafka_client, readers
from simulation.group_commits import GroupCommits
from simulation.kafka.cluster import Transaction
from simulation.kafka.formats import Batch, Record
from simulation.kernel import kernel
from simulation.mirror_cases import Case
from simulation.reports import copy_everything
from simulation.thresholds import lower_for_promotion
from simulation.wal.setup import without_wal
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.daemon import registry_state
from tierd.recovery.promotion import procedure
from tierd.storage.logdir.log_directory import LogDirectory

_GROUP = GroupCommits.GROUPS[0]


class _Application(Case):
    def __init__(self, rng, root):
        settings = {"remote.groups.interval.ms": 5_000, "defaults.local.retention.ms": 3_600_000}
        super().__init__(rng, root, settings=settings)
        self._input, self._output = self.cluster.partitions[0], self.partition
        self._commits = GroupCommits(rng, self.nodes)

    def receive(self):
        self.partition = self._input
        self.produce("a")
        self.partition = self._output

    def hold_back(self):
        self.partition = self._input
        self.produce("h", Transaction(102, 0))
        self.partition = self._output
        kernel.sleep(5)

    def commit(self):
        """Commit all input, and wait for its snapshot."""
        self._commits.commit_in_kafka(self._input, _GROUP)
        self.wait_for_mirror()

    def promote(self, *flags):
        self.network.is_down = True
        self.mirror.start("--promote", *flags)
        return self.mirror.wait_until_ready()

    def require_offset(self, offset, *, is_rewound):
        assert kafka_client.committed_offset(self.mirror, _GROUP, "other", 0) == offset
        warnings = "\n".join(self.mirror.observe()["warnings"])
        assert ("missing or aborted in t-0" in warnings) == is_rewound, warnings
        assert "results are not exact" in warnings


def _process_first_of_two(rng, root):
    case = _Application(rng, root)
    case.receive()
    case.produce("a")
    case.commit()
    case.receive()
    case.copy(case.mirror)
    return case


def _promote_before_an_upload(rng, root, *, loses_disk):
    case = _process_first_of_two(rng, root)
    case.produce("b")
    case.commit()
    case.mirror.wipe() if loses_disk else case.mirror.crash()
    flags = ["--recover", "--take-over"] if loses_disk else []
    assert case.promote("--no-consistent", *flags), case.mirror.daemon.err
    case.require_offset(1 if loses_disk else 2, is_rewound=loses_disk)


def promotion_is_repeated_after_aborting_output(rng, root):
    """The marker of the group's transaction follows an open one, so the mirror cannot fetch it."""
    case, output, hanging = _process_first_of_two(rng, root), Transaction(100, 0), Transaction(101, 0)
    case.produce("b", output)
    case.produce("c", hanging)
    case.end(output, commit=True)
    case.commit()
    case.mirror.crash()
    with patch.object(registry_state, "complete_promotion", side_effect=RemoteUnavailable("interrupted")):
        assert not case.promote("--no-consistent")
    assert case.promote("--no-consistent"), case.mirror.daemon.err
    case.require_offset(1, is_rewound=True)


def promotion_from_the_bucket_follows_a_truncation(rng, root):
    """The source's new log is no longer than the archived one, and only the lost disk knew of the truncation."""
    case = _Application(rng, root)
    stale = min(case.partition.state.in_sync - {case.partition.state.leader})
    case.cluster.shrink_in_sync(case.partition, stale)
    case.receive()
    case.produce("ab")
    case.commit()
    case.receive()
    case.copy(case.mirror)
    case.cluster.elect(case.partition, stale)
    case.produce("c")
    kernel.sleep(60)
    case.commit()
    kernel.sleep(60)
    case.mirror.wipe()
    assert case.promote("--no-consistent", "--recover", "--take-over"), case.mirror.daemon.err
    case.require_offset(1, is_rewound=True)


def promotion_lacks_a_new_partition(rng, root):
    """Only Kafka's snapshots show the partition. Without it, producers would send their keys elsewhere."""
    case = Case(rng, root, settings={"remote.groups.interval.ms": 5_000, "mirror.refresh.interval.ms": 60_000})
    case.wait_for_mirror()
    case.cluster.add_partitions(case.partition.topic, 1)
    case.wait_for_mirror()
    assert _count_partitions(case.mirror) == 1
    case.mirror.crash()
    case.mirror.start("--promote")
    assert case.mirror.wait_until_ready(), case.mirror.daemon.err
    assert _count_partitions(case.mirror) == 2


def _read_keys(case, topic):
    rows = readers.command("reader/cat", "cat", topic, "--remote", case.bucket.url, "--json").out.splitlines()
    return [(row["offset"], row["key"]) for row in map(json.loads, rows)]


def _append_and_restart(case):
    """The promoted daemon must give the key `new` offset 1 of `t`."""
    record = Record(0, kernel.now_ms, b"new", b"new")
    batch = Batch(base=0, stop=1, leader_epoch=0, records=(record,), max_timestamp_ms=kernel.now_ms)
    assert kafka_client.produce(case.mirror, "t", 0, batch, None) == 1
    assert copy_everything(case.mirror, "60s")[0] == 0, case.mirror.last_output
    case.mirror.start()
    assert case.mirror.wait_until_ready(), case.mirror.daemon.err


def _require_cut(case, displaced_offsets):
    """The group has read one record, whose output is the only one left in `t`."""
    status = case.mirror.command("status")[1]
    ends = {row["topic"]: row["log_end"] for row in status["partitions"] if not row["topic"].startswith("__")}
    (displaced,) = (name for name in ends if name.startswith("t.displaced-"))
    assert (ends["t"], status["problems"], status["set_aside"]) == (1, [], 0), status
    assert kafka_client.committed_offset(case.mirror, _GROUP, "other", 0) == 1
    assert [offset for offset, _ in _read_keys(case, displaced)] == displaced_offsets
    notes = "\n".join(status["warnings"])
    assert [word for word in ("cut at ", displaced, "outdated", "behind") if word in notes] == ["cut at ", displaced]
    _append_and_restart(case)
    assert [key for _, key in _read_keys(case, "t")][1:] == ["new"]
    assert readers.verify(case.bucket)["verdict"] == "OK"


def _fetch_after_the_cut(rng, root):
    """A hanging transaction in `other` holds the cut back. Two later records are uploaded, and one is only local."""
    case = _Application(rng, root)
    case.receive()
    case.produce("a")
    case.commit()
    case.copy(case.mirror)
    case.hold_back()
    case.produce("bc")
    case.wait_for_mirror()
    case.mirror.command("copy", "--wait", "--roll", "--timeout", "5s")
    case.mirror.command("pause")
    case.produce("d")
    case.wait_for_mirror()
    case.mirror.crash()
    return case


def promotion_keeps_the_records_after_the_cut(rng, root):
    case = _fetch_after_the_cut(rng, root)
    assert case.promote(), case.mirror.daemon.err
    case.mirror.command("resume")
    _require_cut(case, [1, 2, 3])


def promotion_is_interrupted_at_each_step_of_the_cut(rng, root):
    """Once the cut is recorded, even `--no-consistent` completes it."""
    case = _fetch_after_the_cut(rng, root)
    steps = [
        (procedure, "build_record"),
        (procedure, "truncate_logs"),
        (procedure, "_delete_kept_segments"),
        (LogDirectory, "remove"),
        (procedure, "read_wal_tail"),
    ]
    for owner, name in steps:
        with patch.object(owner, name, side_effect=StartRefused("interrupted")):
            assert not case.promote(), name
    assert case.promote("--no-consistent"), case.mirror.daemon.err
    case.mirror.command("resume")
    _require_cut(case, [1, 2, 3])


def promotion_lists_only_the_end_of_a_long_partition(rng, root):
    """The promotion is interrupted after it has written the head."""
    lower_for_promotion()
    case = _Application(rng, root)
    for key in "abcdefghijkl":
        case.produce(key)
        case.copy(case.mirror)
    kernel.sleep(600)
    case.hold_back()
    case.produce("mn")
    case.wait_for_mirror()
    case.mirror.command("copy", "--wait", "--roll", "--timeout", "5s")
    keys = _read_keys(case, "t")
    case.mirror.wipe()
    with patch.object(procedure, "_delete_kept_segments", side_effect=StartRefused("interrupted")) as delete:
        assert not case.promote("--recover", "--take-over")
    assert [call.args[2] for call in delete.mock_calls if call.args[1].topic == "t"] == [9]
    assert case.promote("--recover", "--take-over"), case.mirror.daemon.err
    assert _read_keys(case, "t") == keys[:12]
    kernel.sleep(120)
    assert case.mirror.command("status")[1]["problems"] == []
    assert readers.verify(case.bucket)["verdict"] == "OK"


def _promote_after_a_deletion(rng, root, *, is_created_again, loses_disk):
    """The mirror has retired `t` after the cut. The record of a new `t` is in no segment."""
    case = _Application(rng, root)
    case.produce("a")
    case.copy(case.mirror)
    keys = _read_keys(case, "t")
    case.hold_back()
    case.produce("b")
    case.wait_for_mirror()
    case.cluster.delete_topic(case.partition.topic)
    if is_created_again:
        (case.partition,) = case.cluster.create_topic("t", 1).partitions
    kernel.sleep(60)
    if is_created_again:
        case.produce("c")
        case.wait_for_mirror()
        kernel.sleep(10)
    case.mirror.wipe() if loses_disk else case.mirror.crash()
    assert case.promote(*(["--recover", "--take-over"] if loses_disk else [])), case.mirror.daemon.err
    status = case.mirror.command("status")[1]
    ends = {row["topic"]: row["log_end"] for row in status["partitions"]}
    displaced = sorted(_read_keys(case, name) for name in ends if name.startswith("t.displaced-"))
    assert (ends.get("t"), status["problems"], status["set_aside"]) == (1, [], 0), status
    assert displaced == [[(0, "c")]] * is_created_again + [[(1, "b")]], (displaced, status["warnings"])
    _append_and_restart(case)
    assert "t" in {row["topic"] for row in case.mirror.command("status")[1]["partitions"]}
    assert _read_keys(case, "t") == [*keys, (1, "new")]
    assert readers.verify(case.bucket)["verdict"] == "OK"
    words = "restore", "--remote", case.bucket.url, "--to", str(root / "restored"), "--dry-run", "--json"
    rows = json.loads(readers.command("reader/restore", *words).out)["partitions"]
    assert [row["log_end"] for row in rows if row["topic"] == "t"] == [2]


def promotion_without_a_cut_is_refused_before_the_fence(rng, root):
    case = Case(rng, root)
    case.produce("a")
    case.copy(case.mirror)
    case.mirror.stop()
    case.bucket.store.delete([info.key for info in case.bucket.store.list("tierd/nodes/")])
    keys = case.bucket.keys()
    case.mirror.start("--promote")
    assert not case.mirror.wait_until_ready()
    assert ("--no-consistent" in case.mirror.daemon.err, case.bucket.keys()) == (True, keys), case.mirror.daemon.err
    case.mirror.start("--promote", "--no-consistent")
    assert case.mirror.wait_until_ready(), case.mirror.daemon.err


def _count_partitions(node):
    return sum(row["topic"] == "t" for row in node.observe()["partitions"])


CASES = {
    "promotion_revives_a_deleted_topic": partial(_promote_after_a_deletion, is_created_again=False, loses_disk=False),
    "promotion_revives_a_replaced_topic": partial(_promote_after_a_deletion, is_created_again=True, loses_disk=False),
    "promotion_from_the_bucket_revives_a_replaced_topic": partial(
        _promote_after_a_deletion, is_created_again=True, loses_disk=True
    ),
    "promotion_keeps_the_records_after_the_cut": promotion_keeps_the_records_after_the_cut,
    "promotion_is_interrupted_at_each_step_of_the_cut": promotion_is_interrupted_at_each_step_of_the_cut,
    "promotion_lists_only_the_end_of_a_long_partition": promotion_lists_only_the_end_of_a_long_partition,
    "promotion_without_a_cut_is_refused_before_the_fence": promotion_without_a_cut_is_refused_before_the_fence,
    "promotion_from_the_bucket_follows_a_truncation": promotion_from_the_bucket_follows_a_truncation,
    "promotion_lacks_a_new_partition": promotion_lacks_a_new_partition,
    "promotion_has_all_output": partial(_promote_before_an_upload, loses_disk=False),
    "promotion_from_the_bucket_lacks_output": partial(_promote_before_an_upload, loses_disk=True),
    "promotion_is_repeated_after_aborting_output": promotion_is_repeated_after_aborting_output,
}
CASES |= without_wal(
    CASES, "promotion_from_the_bucket_lacks_output", "promotion_without_a_cut_is_refused_before_the_fence"
)
