"""An offset that a replay has set follows the archive, and one that a consumer has moved is kept."""

from contextlib import suppress
from dataclasses import replace
from math import inf

import pytest

from tierd.query.records.selection import Selection
from tierd.recovery.replay.group_offsets import SourceOffset, TargetOffsetCommitter, TopicOffsets, Translation
from tierd.recovery.replay.progress import ReplayKey, encode_restart, parse_history
from tierd.recovery.replay.target_settings import TargetTopic

KEY = ReplayKey("archive", "topic", "copy", Selection())


class Killed(Exception): ...


class Cluster:
    """Has one group with an offset in one partition."""

    def __init__(self, offset=None):
        self.offset, self.is_active, self.log, self.writes_left = offset, False, [], inf

    def fetch_offsets(self, groups):
        return {group: {} if self.offset is None else {("copy", 0): self.offset} for group in groups}

    def have_members(self, groups):
        return dict.fromkeys(groups, self.is_active)

    def append(self, records):
        for record in records:
            self._count_write()
            self.log.append(record)

    def commit_offsets(self, commits):
        for offsets in commits.values():
            self._count_write()
            self.offset = offsets[0][0]
        return {}

    def _count_write(self):
        if self.writes_left == 0:
            self.writes_left = inf
            raise Killed
        self.writes_left -= 1

    def replay(self, offset, key=KEY, *, overwrite=False, dry_run=False):
        """Return the outcome and the group's offset."""
        history = parse_history(self.log, "copy", "id", is_unwritten=False)
        translations = {SourceOffset("g", 0, offset, ""): Translation(offset, True)}
        committer = TargetOffsetCommitter(groups=self, progress=self, overwrite=overwrite, dry_run=dry_run)
        (result,) = committer.commit([TopicOffsets(key, TargetTopic("copy", "id", 1, {}), history, translations)])[
            "copy"
        ]
        return result.outcome, self.offset


def test_offset_follows_in_both_directions_under_one_key():
    cluster = Cluster()
    assert [cluster.replay(offset) for offset in (5, 16, 7)] == [("set", 5), ("set", 16), ("set", 7)]
    written = list(cluster.log)
    assert [cluster.replay(7), cluster.replay(9, dry_run=True)] == [("unchanged", 7), ("set", 7)]
    assert (cluster.log, len(dict(written))) == (written, 1)


def test_moved_offset_is_kept_even_if_a_replay_had_set_that_value_before():
    cluster = Cluster()
    cluster.replay(16)
    cluster.replay(7)
    for moved in (16, 7):
        cluster.offset = moved
        assert [cluster.replay(moved), cluster.replay(30)] == [("unchanged", moved), ("kept", moved)]


@pytest.mark.parametrize(("first", "writes"), [(None, 0), (None, 1), (5, 0), (5, 1), (5, 2)])
def test_kill_at_any_write_leaves_an_offset_that_follows(first, writes):
    cluster = Cluster()
    if first is not None:
        cluster.replay(first)
    cluster.writes_left = writes
    with pytest.raises(Killed):
        cluster.replay(16)
    cluster.writes_left = writes
    with suppress(Killed):
        cluster.replay(20)
    cluster.writes_left = inf
    assert cluster.replay(30) == ("set", 30)


@pytest.mark.parametrize("archived", [5, 8])
def test_overwriting_makes_an_offset_follow(archived):
    cluster = Cluster(5)
    assert cluster.replay(6) == ("kept", 5)
    cluster.replay(archived, overwrite=True)
    assert cluster.replay(9) == ("set", 9)


def test_overwriting_an_active_group_does_not_claim_its_offset():
    cluster = Cluster(5)
    cluster.is_active = True
    assert cluster.replay(8, overwrite=True) == ("active", 5)
    cluster.is_active = False
    assert cluster.replay(8) == ("kept", 5)


def test_replay_of_another_topic_into_the_target_keeps_the_offset():
    cluster = Cluster()
    cluster.replay(5)
    assert cluster.replay(20, replace(KEY, topic_id="other")) == ("kept", 5)


@pytest.mark.parametrize(("offset", "expected"), [(3, ("set", 15)), (10, ("set", 15)), (11, ("kept", 11))])
def test_restart_replaces_offsets_in_the_deleted_records_once(offset, expected):
    cluster = Cluster(offset)
    cluster.replay(1)
    cluster.log.append(encode_restart("copy", "id", {0: 10}))
    assert cluster.replay(15) == expected
    cluster.offset = 10
    assert cluster.replay(15) == ("kept", 10)
