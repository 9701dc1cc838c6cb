"""`tierd verify --source` counts the commits that the commit history has and the newest snapshot lacks."""

import pytest

from kit.harnesses.bucket import in_folder
from kit.harnesses.commit_history import Follower, OffsetsTopic
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.checks.source.archive_snapshot import read_later_commits
from tierd.checks.source.inputs import SourceFinding, SourceGroup, State
from tierd.checks.source.offset_comparison import ComparedTopic, GroupComparison
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets

ID, T0 = Uuid(b"t" * 16), TopicPartition("t", 0)
TOPICS = {"t": ComparedTopic(frozenset({ID}), SourceFinding(State.BEHIND, Verdict.WARNING))}


def test_only_commits_in_effect_after_the_snapshot_are_read(tmp_path):
    bucket, topic = in_folder(tmp_path).bucket, OffsetsTopic(SystemClock().now_ms())
    for group, offset in (("billing", 5), ("billing", 1200), ("deleted", 3), ("deleted", None)):
        topic.commit(group, "t", offset)
    topic.commit("billing", "t", 1300, producer=(7, 0))
    topic.marker(topic.time_ms, (7, 0), abort=True)
    topic.commit("billing", "t", 1400, producer=(8, 0))
    coverage = Follower(bucket, topic).flush(is_thorough=True)
    assert read_later_commits(bucket, [coverage], topic.time_ms - 1) == {"billing": {T0: 1200}}
    assert read_later_commits(bucket, [coverage], topic.time_ms + 1) == {}


@pytest.mark.parametrize(
    "in_snapshot", [None, (), (GroupOffsets("billing", (GroupOffset("t", ID, 0, 5, None, "", 1),)),)]
)
@pytest.mark.parametrize(("offset", "state", "behind_by"), [(1200, State.EQUAL, 0), (1230, State.BEHIND, 30)])
def test_commit_in_the_history_counts_as_archived(in_snapshot, offset, state, behind_by):
    snapshot = None if in_snapshot is None else GroupFile(7, in_snapshot)
    comparison = GroupComparison(snapshot, TOPICS, has_all_topics=True, read_commits=lambda: {"billing": {T0: 1200}})
    result = comparison.compare(SourceGroup(name="billing", is_consumer_group=True, offsets={T0: offset}))
    assert (result.state, result.behind_by) == (state, behind_by)
    (finding,) = result.findings
    assert "not in the archive" not in finding.detail
    assert ("which a recovery uses" in finding.detail) == (state is State.EQUAL)
