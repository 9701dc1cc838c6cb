"""The classic group state machine: the response to each request in each state."""

from broker.groups.classic_harness import SESSION, GroupHarness
from tierd.broker.groups.classic_model import Protocols, State
from tierd.protocol.codes import ErrorCode


def test_a_single_member_joins_and_syncs() -> None:
    cluster = GroupHarness()
    answer = cluster.joined(cluster.join())
    assert (answer.error, answer.generation, answer.protocol) == (ErrorCode.NONE, 1, "range")
    assert answer.leader == answer.member_id
    assert [(member.id, member.metadata) for member in answer.members] == [(answer.member_id, b"r")]
    assert cluster.heartbeat(answer.member_id) is ErrorCode.NONE
    assert cluster.synced(cluster.sync(answer.member_id, {answer.member_id: b"all"})).assignment == b"all"
    assert cluster.persisted == 1


def test_new_member_must_rejoin_with_its_assigned_id() -> None:
    cluster = GroupHarness()
    answer = cluster.joined(cluster.join(id_required=True))
    assert answer.error is ErrorCode.MEMBER_ID_REQUIRED
    assert cluster.group.state is State.EMPTY
    assert cluster.joined(cluster.join(answer.member_id, id_required=True)).error is ErrorCode.NONE
    cluster.advance_time(SESSION)
    lapsed = cluster.joined(cluster.join(id_required=True)).member_id
    cluster.advance_time(SESSION)
    assert cluster.joined(cluster.join(lapsed, id_required=True)).error is ErrorCode.UNKNOWN_MEMBER_ID


def test_pending_member_id_does_not_delay_the_first_join() -> None:
    cluster = GroupHarness()
    cluster.joined(cluster.join(id_required=True))
    first = cluster.joined(cluster.join())
    assert (first.error, first.generation, cluster.group.state) == (ErrorCode.NONE, 1, State.COMPLETING)


def test_new_member_triggers_rebalance() -> None:
    cluster = GroupHarness()
    members = cluster.form_stable_group(3)
    generation = cluster.group.generation
    newcomer = cluster.join()
    assert newcomer not in cluster.responses
    for member in members:
        assert cluster.heartbeat(member) is ErrorCode.REBALANCE_IN_PROGRESS
        assert cluster.synced(cluster.sync(member)).error is ErrorCode.REBALANCE_IN_PROGRESS
    tickets = [cluster.join(member) for member in members]
    assert cluster.joined(newcomer).generation == generation + 1
    assert cluster.joined(newcomer).members == ()
    assert len(cluster.joined(tickets[0]).members) == 4
    assert cluster.group.heartbeat(members[0], None, generation, cluster.now) is ErrorCode.ILLEGAL_GENERATION


def test_leave_triggers_rebalance_and_persists_empty_group() -> None:
    cluster = GroupHarness()
    leader, other = cluster.form_stable_group(2)
    error, actions = cluster.group.leave(leader, None, cluster.now)
    cluster.apply(actions)
    assert error is ErrorCode.NONE
    assert cluster.group.state is State.PREPARING
    assert cluster.group.leader == other
    assert cluster.group.leave(leader, None, cluster.now)[0] is ErrorCode.UNKNOWN_MEMBER_ID
    before = cluster.persisted
    cluster.apply(cluster.group.leave(other, None, cluster.now)[1])
    assert cluster.group.state is State.EMPTY
    assert cluster.persisted == before + 1


def test_leave_fails_the_members_waiting_join() -> None:
    cluster = GroupHarness()
    leader, _ = cluster.form_stable_group(2)
    ticket = cluster.join(leader)
    cluster.apply(cluster.group.leave(leader, None, cluster.now)[1])
    assert cluster.joined(ticket).error is ErrorCode.UNKNOWN_MEMBER_ID


def test_incompatible_protocols_are_rejected() -> None:
    cluster = GroupHarness()
    assert cluster.joined(cluster.join(protocols=())).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    cluster.form_stable_group(1)
    assert cluster.joined(cluster.join(kind="connect")).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    other: Protocols = (("other", b""),)
    assert cluster.joined(cluster.join(protocols=other)).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL


def test_most_preferred_common_protocol_is_selected() -> None:
    cluster = GroupHarness()
    first = cluster.joined(cluster.join(protocols=(("a", b""), ("b", b""), ("c", b"")))).member_id
    cluster.join(protocols=(("c", b"x"), ("b", b"")))
    cluster.join(protocols=(("c", b"x"), ("b", b"")))
    answer = cluster.joined(cluster.join(first, protocols=(("a", b""), ("b", b""), ("c", b"mine"))))
    assert answer.protocol == "c"
    assert sorted(member.metadata for member in answer.members) == [b"mine", b"x", b"x"]


def test_protocol_votes_follow_leaves_and_updates() -> None:
    cluster = GroupHarness()
    a, b, c = ("a", b""), ("b", b""), ("c", b"")
    first = cluster.joined(cluster.join(protocols=(a, b))).member_id
    second = cluster.join(protocols=(b, c))
    cluster.join(first, protocols=(a, b))
    assert cluster.joined(second).protocol == "b"
    assert cluster.joined(cluster.join(protocols=(a,))).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    _, actions = cluster.group.leave(cluster.joined(second).member_id, None, cluster.now)
    cluster.apply(actions)
    third = cluster.join(protocols=(c, a))
    cluster.join(first, protocols=(c, a))
    assert cluster.joined(third).protocol == "c"
    assert cluster.joined(cluster.join(protocols=(b,))).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL


def test_changed_metadata_triggers_rebalance() -> None:
    cluster = GroupHarness()
    leader, other = cluster.form_stable_group(2)
    ticket = cluster.join(other, protocols=(("range", b"more topics"), ("sticky", b"s")))
    assert ticket not in cluster.responses
    assert cluster.heartbeat(leader) is ErrorCode.REBALANCE_IN_PROGRESS
    assert cluster.joined(cluster.join(leader)).generation == 3


def test_repeated_join_gets_the_same_response() -> None:
    cluster = GroupHarness()
    first = cluster.joined(cluster.join())
    again = cluster.joined(cluster.join(first.member_id))
    assert again == first


def test_second_join_of_a_member_fails_the_first() -> None:
    cluster = GroupHarness()
    leader, _ = cluster.form_stable_group(2)
    old = cluster.join(leader)
    cluster.join(leader)
    assert cluster.joined(old).error is ErrorCode.REBALANCE_IN_PROGRESS


def test_sync_validates_member_generation_and_protocol() -> None:
    cluster = GroupHarness()
    (member,) = cluster.form_stable_group(1)
    assert cluster.synced(cluster.sync("nobody")).error is ErrorCode.UNKNOWN_MEMBER_ID
    assert cluster.synced(cluster.sync(member, generation=9)).error is ErrorCode.ILLEGAL_GENERATION
    assert cluster.synced(cluster.sync(member, protocol="x")).error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    assert cluster.synced(cluster.sync(member, protocol="range")).assignment == member.encode()


def test_commit_requires_current_member_and_generation() -> None:
    cluster = GroupHarness()
    commit = cluster.group.validate_commit
    assert commit("", None, -1, 0) is ErrorCode.NONE
    leader = cluster.joined(cluster.join()).member_id
    assert commit(leader, None, 1, 0) is ErrorCode.REBALANCE_IN_PROGRESS
    cluster.sync(leader, {})
    assert commit(leader, None, 1, 0) is ErrorCode.NONE
    assert commit(leader, None, 0, 0) is ErrorCode.ILLEGAL_GENERATION
    assert commit("x", None, 1, 0) is ErrorCode.UNKNOWN_MEMBER_ID
    assert commit("", None, -1, 0) is ErrorCode.UNKNOWN_MEMBER_ID
    cluster.join()
    assert commit(leader, None, 1, 0) is ErrorCode.NONE  # a member may commit before it rejoins
    cluster.apply(cluster.group.mark_dead())
    assert commit(leader, None, 1, 0) is ErrorCode.COORDINATOR_NOT_AVAILABLE


def test_group_is_restored_from_its_record() -> None:
    cluster = GroupHarness()
    members = cluster.form_stable_group(2)
    stored = cluster.group.to_record()
    again = GroupHarness()
    again.group.load(stored, 0)
    assert again.group.state is State.STABLE
    assert again.group.to_record() == stored
    assert again.heartbeat(members[1]) is ErrorCode.NONE
    assert again.synced(again.sync(members[1])).assignment == members[1].encode()
    again.advance_time(SESSION)
    assert again.group.state is State.EMPTY


def test_forced_rebalance_makes_members_rejoin() -> None:
    cluster = GroupHarness()
    members = cluster.form_stable_group(2)
    cluster.apply(cluster.group.force_rebalance(cluster.now))
    assert cluster.heartbeat(members[0]) is ErrorCode.REBALANCE_IN_PROGRESS


def test_dead_group_fails_waiting_and_new_requests() -> None:
    cluster = GroupHarness()
    leader, _ = cluster.form_stable_group(2)
    ticket = cluster.join(leader)
    cluster.apply(cluster.group.mark_dead())
    assert cluster.joined(ticket).error is ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert cluster.joined(cluster.join()).error is ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert cluster.heartbeat(leader) is ErrorCode.COORDINATOR_NOT_AVAILABLE
