"""Static membership in classic groups (KIP-345)."""

import pytest

from broker.groups.classic_harness import SESSION, GroupHarness
from tierd.broker.groups.classic_model import State
from tierd.protocol.codes import ErrorCode


@pytest.mark.parametrize("supports_skip", [True, False])
def test_static_leader_restart_causes_no_rebalance(supports_skip: bool) -> None:
    cluster = GroupHarness()
    old = cluster.joined(cluster.join(instance="i")).member_id
    cluster.sync(old, {old: b"work"}, instance="i")
    persisted = cluster.persisted
    answer = cluster.joined(cluster.join(instance="i", supports_skip=supports_skip))
    assert cluster.group.state is State.STABLE
    assert answer.generation == 1
    assert answer.member_id != old
    assert answer.skip_assignment is supports_skip
    assert answer.leader == (answer.member_id if supports_skip else old)
    assert len(answer.members) == int(supports_skip)
    assert cluster.persisted == persisted + 1
    assert cluster.synced(cluster.sync(answer.member_id, instance="i")).assignment == b"work"
    assert cluster.heartbeat(old, "i") is ErrorCode.FENCED_INSTANCE_ID
    assert cluster.heartbeat(old) is ErrorCode.UNKNOWN_MEMBER_ID
    assert cluster.synced(cluster.sync(old, instance="i")).error is ErrorCode.FENCED_INSTANCE_ID
    assert cluster.joined(cluster.join(old, instance="i")).error is ErrorCode.FENCED_INSTANCE_ID
    assert cluster.joined(cluster.join(old, instance="unknown")).error is ErrorCode.UNKNOWN_MEMBER_ID


def test_static_member_can_be_removed_by_instance_id() -> None:
    cluster = GroupHarness()
    static = cluster.joined(cluster.join(instance="i")).member_id
    newcomer = cluster.join()
    cluster.join(static, instance="i")
    leader, dynamic = static, cluster.joined(newcomer).member_id
    cluster.sync(leader, {}, instance="i")
    cluster.sync(dynamic)
    assert cluster.group.leave("", "i", cluster.now)[0] is ErrorCode.NONE
    assert list(cluster.group.members) == [dynamic]
    assert cluster.group.leave("", "i", cluster.now)[0] is ErrorCode.UNKNOWN_MEMBER_ID


def test_group_with_only_absent_static_members_waits_for_their_sessions() -> None:
    cluster = GroupHarness()
    static = cluster.joined(cluster.join(instance="i")).member_id
    cluster.sync(static, {}, instance="i")
    newcomer = cluster.join()
    cluster.apply(cluster.group.leave(next(m for m in cluster.group.members if m != static), None, cluster.now)[1])
    assert cluster.joined(newcomer).error is ErrorCode.UNKNOWN_MEMBER_ID
    cluster.advance_time(SESSION)
    assert cluster.group.state is State.EMPTY
