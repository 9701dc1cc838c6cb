"""Scripted promotions of a mirror that lacks some output of a group. The group reads `other` and writes `t`."""

from functools import partial
from unittest.mock import patch

from simulation import kafka_client
from simulation.group_commits import GroupCommits
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel
from simulation.mirror_cases import Case
from tierd.base.errors import RemoteUnavailable
from tierd.daemon import registry_state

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
        assert "restore --consistent" in warnings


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
    assert case.promote(*(["--recover", "--take-over"] if loses_disk else [])), case.mirror.daemon.err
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
        assert not case.promote()
    assert case.promote(), case.mirror.daemon.err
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
    assert case.promote("--recover", "--take-over"), case.mirror.daemon.err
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


def _count_partitions(node):
    return sum(row["topic"] == "t" for row in node.observe()["partitions"])


CASES = {
    "promotion_from_the_bucket_follows_a_truncation": promotion_from_the_bucket_follows_a_truncation,
    "promotion_lacks_a_new_partition": promotion_lacks_a_new_partition,
    "promotion_has_all_output": partial(_promote_before_an_upload, loses_disk=False),
    "promotion_from_the_bucket_lacks_output": partial(_promote_before_an_upload, loses_disk=True),
    "promotion_is_repeated_after_aborting_output": promotion_is_repeated_after_aborting_output,
}
