"""The classic group state machine: session and rebalance timeouts."""

import random

import pytest

from broker.groups.classic_harness import REBALANCE, SESSION, GroupHarness
from tierd.broker.groups.classic_model import GroupLimits, State
from tierd.protocol.codes import ErrorCode


def test_pending_member_id_delays_rebalance_until_it_expires() -> None:
    cluster = GroupHarness()
    (member,) = cluster.form_stable_group(1)
    waiting = cluster.joined(cluster.join(id_required=True)).member_id
    other = cluster.join()
    again = cluster.join(member)
    assert other not in cluster.responses
    cluster.advance_time(SESSION)
    assert cluster.joined(again).error is ErrorCode.NONE
    assert waiting not in cluster.group.members


def test_member_that_misses_the_rebalance_timeout_is_removed() -> None:
    cluster = GroupHarness()
    leader, lazy = cluster.form_stable_group(2)
    newcomer = cluster.join()
    ticket = cluster.join(leader)
    for _ in range(REBALANCE // SESSION * 2):
        cluster.advance_time(SESSION // 2)
        if lazy in cluster.group.members:
            assert cluster.heartbeat(lazy) is ErrorCode.REBALANCE_IN_PROGRESS
    assert cluster.joined(ticket).error is ErrorCode.NONE
    assert cluster.joined(newcomer).error is ErrorCode.NONE
    assert lazy not in cluster.group.members
    assert cluster.joined(cluster.join(lazy)).error is ErrorCode.UNKNOWN_MEMBER_ID


def test_a_leader_that_does_not_join_again_is_replaced() -> None:
    cluster = GroupHarness()
    _, other = cluster.form_stable_group(2)
    ticket = cluster.join(other)
    assert ticket in cluster.responses  # a follower with unchanged metadata gets the same response
    cluster.join()
    ticket = cluster.join(other)
    cluster.advance_time(SESSION)
    assert cluster.joined(ticket).leader == other
    assert len(cluster.joined(ticket).members) == 2


def test_session_expires_without_heartbeats() -> None:
    cluster = GroupHarness()
    members = cluster.form_stable_group(2)
    cluster.advance_time(SESSION - 1)
    assert cluster.heartbeat(members[0]) is ErrorCode.NONE
    cluster.advance_time(1)
    assert list(cluster.group.members) == members[:1]
    assert cluster.group.state is State.PREPARING
    cluster.advance_time(SESSION)
    assert cluster.group.state is State.EMPTY
    assert cluster.group.wake_ms is None
    assert cluster.group.to_record().members == ()


def test_member_waiting_for_sync_does_not_time_out() -> None:
    cluster = GroupHarness()
    leader, follower = cluster.form_stable_group(2)
    newcomer = cluster.join()
    cluster.join(follower)
    cluster.join(leader)
    ticket = cluster.sync(follower)
    assert cluster.joined(newcomer).error is ErrorCode.NONE
    while cluster.now < REBALANCE - SESSION:
        cluster.advance_time(SESSION // 2)
        cluster.heartbeat(leader)
        cluster.heartbeat(cluster.joined(newcomer).member_id)
    assert follower in cluster.group.members
    assert ticket not in cluster.responses


def test_member_that_never_syncs_is_removed() -> None:
    cluster = GroupHarness()
    leader = cluster.joined(cluster.join()).member_id
    other = cluster.join()
    cluster.join(leader)
    lazy = cluster.joined(other).member_id
    cluster.sync(leader, {})
    for _ in range(2 * REBALANCE // SESSION):
        cluster.advance_time(SESSION // 2)
        cluster.heartbeat(leader)
        if lazy in cluster.group.members:
            assert cluster.heartbeat(lazy) is ErrorCode.NONE
    assert lazy not in cluster.group.members


def test_initial_delay_is_extended_by_new_members() -> None:
    cluster = GroupHarness(GroupLimits(initial_delay_ms=3_000))
    first = cluster.join()
    cluster.advance_time(2_000)
    second = cluster.join()
    cluster.advance_time(1_000)
    assert first not in cluster.responses
    cluster.advance_time(3_000)
    assert cluster.joined(first).generation == cluster.joined(second).generation == 1
    assert len(cluster.joined(first).members) == 2


def test_new_member_is_removed_after_join_timeout() -> None:
    cluster = GroupHarness(GroupLimits(new_member_join_timeout_ms=20_000))
    cluster.form_stable_group(2)
    newcomer = cluster.join()
    while cluster.now < 20_000:
        cluster.advance_time(SESSION // 2)
        for member in list(cluster.group.members):
            cluster.heartbeat(member)
    assert cluster.joined(newcomer).error is ErrorCode.UNKNOWN_MEMBER_ID


def test_member_that_disconnects_while_joining_expires() -> None:
    cluster = GroupHarness()
    leader, _ = cluster.form_stable_group(2)
    ticket = cluster.join(leader)
    cluster.group.abandon(ticket, cluster.now)
    cluster.advance_time(SESSION)
    assert leader not in cluster.group.members
    assert ticket not in cluster.responses


def test_disconnected_joiner_neither_blocks_nor_leads() -> None:
    cluster = GroupHarness()
    leader, second, third = cluster.form_stable_group(3)
    before = cluster.group.generation
    cluster.group.abandon(cluster.join(leader), cluster.now)
    tickets = [cluster.join(member) for member in (second, third)]
    answers = [cluster.joined(ticket) for ticket in tickets]
    assert {answer.generation for answer in answers} == {before + 1}
    assert answers[0].leader in (second, third)
    led = next(answer for answer in answers if answer.members)
    assert leader in [member.id for member in led.members], "it may come back"
    for member in (second, third):
        cluster.sync(member, dict.fromkeys((leader, second, third), b"w") if member == led.member_id else {})
    cluster.advance_time(SESSION - 1)
    for member in (second, third):
        cluster.heartbeat(member)
    cluster.advance_time(1)
    assert leader not in cluster.group.members


@pytest.mark.parametrize("seed", range(40))
def test_random_requests_are_all_answered_and_group_empties(seed: int) -> None:
    """Clients join, sync, heartbeat, leave and disconnect at random. Then they all stop, and the group empties."""
    rng = random.Random(seed)
    cluster = GroupHarness(GroupLimits(initial_delay_ms=rng.choice([0, 500])))
    waiting: set[str] = set()
    hung_up: set[str] = set()
    for _ in range(300):
        known = [*cluster.group.members]
        pick = rng.choice(known) if known else ""
        instance = cluster.group.members[pick].instance_id if pick else None
        match rng.randrange(8):
            case 0:
                waiting.add(cluster.join(instance=rng.choice([None, None, "i1", "i2"])))
            case 1 | 2:
                waiting.add(cluster.join(pick, instance=instance, id_required=rng.random() < 0.5))
            case 3 | 4:
                waiting.add(cluster.sync(pick, dict.fromkeys(known, b"w"), instance=instance))
            case 5:
                cluster.heartbeat(pick, instance)
            case 6:
                cluster.apply(cluster.group.leave(pick, instance, cluster.now)[1])
            case _:
                cluster.advance_time(rng.randrange(4_000))
        if waiting and rng.random() < 0.1:
            ticket = rng.choice(sorted(waiting))
            if ticket not in cluster.responses:
                cluster.group.abandon(ticket, cluster.now)
                cluster.apply(cluster.group.tick(cluster.now))
                hung_up.add(ticket)
        assert cluster.group.leader is None or cluster.group.leader in cluster.group.members
    cluster.advance_time(2 * GroupLimits().new_member_join_timeout_ms)
    assert waiting - set(cluster.responses) <= hung_up
    assert not cluster.group.members
    assert cluster.group.state is State.EMPTY
