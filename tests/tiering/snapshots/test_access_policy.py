"""What `--acls` applies, and when it is refused."""

import pytest

from tierd.remote.format.kafka_snapshots import AccessTable, KafkaAccessFile, ReadState
from tierd.tiering.snapshots.restore_policy import AccessTarget, Acl, ArchivedAccess, plan_access, summarize_access

READ = Acl(2, 3, "pay", "User:app", "*", 3, 3)
DENY = READ._replace(principal="User:intern", permission=2)
ADMIN = Acl(4, 3, "kafka-cluster", "User:CN=ops", "*", 7, 3)
TRANSACTIONS = READ._replace(resource_type=5)
QUOTA = '{"user": "app"}', "producer_byte_rate", 1.0
USERS = ("app", "SCRAM-SHA-256"), ("app", "SCRAM-SHA-512"), ("root", "SCRAM-SHA-512")


def archive(*acls, state=ReadState.READ, read_ms=1, quotas=(QUOTA,), users=USERS):
    file = KafkaAccessFile(
        taken_ms=1,
        acls=AccessTable(state, tuple(map(tuple, acls)), read_ms),
        quotas=AccessTable(ReadState.READ, quotas, 1),
        users=AccessTable(ReadState.READ, users, 1),
    )
    return ArchivedAccess(file=file)


def test_plan_for_a_new_cluster():
    plan = plan_access(archive(READ, ADMIN, TRANSACTIONS, DENY), AccessTarget(users=["root"]))
    assert (plan.quotas, plan.deny, plan.allow) == ((QUOTA,), (DENY,), (READ, TRANSACTIONS, ADMIN))
    assert (plan.users, plan.other_principals, plan.warnings) == (("app",), ("CN=ops",), ())


@pytest.mark.parametrize(
    ("acl", "is_refused"),
    [
        (READ, False),
        (READ._replace(name="payroll"), True),
        (READ._replace(name="*"), True),
        (READ._replace(pattern_type=4), True),
        (READ._replace(pattern_type=4, name="*"), False),
        (READ._replace(pattern_type=4, name="__"), False),
        (READ._replace(resource_type=3, name="payroll"), False),
        (READ._replace(resource_type=3, name="hr"), True),
        (DENY._replace(name="*"), False),
        (ADMIN, True),
        (ADMIN._replace(operation=8), False),
    ],
)
def test_acl_that_would_open_other_resources_is_refused_unless_the_target_has_it(acl, is_refused):
    others = {"other_topics": ["payroll", "__consumer_offsets"], "other_groups": ["hr"]}
    assert bool(plan_access(archive(acl), AccessTarget(**others)).refusals) == is_refused
    assert not plan_access(archive(acl), AccessTarget(**others, acls=[tuple(acl)])).refusals


@pytest.mark.parametrize(
    ("archived", "target", "reason"),
    [
        (archive(READ), AccessTarget(renamed_topics=["pay"]), "renamed: pay"),
        (archive(READ), AccessTarget(has_authorizer=False), "no authorizer"),
        (archive(READ, DENY._replace(pattern_type=9)), AccessTarget(), "does not know"),
        (archive(READ, state=ReadState.DENIED), AccessTarget(), "revoked"),
        (archive(state=ReadState.FAILED, read_ms=None), AccessTarget(), "never archived"),
        (ArchivedAccess(), AccessTarget(), "has no ACLs"),
        (ArchivedAccess(error="corrupt"), AccessTarget(), "corrupt"),
    ],
)
def test_refusal_applies_nothing(archived, target, reason):
    plan = plan_access(archived, target)
    assert reason in plan.refusals[0]
    assert (plan.quotas, plan.deny, plan.allow) == ((), (), ())


def test_request_that_failed_while_the_cluster_was_lost_is_only_a_warning():
    plan = plan_access(archive(READ, state=ReadState.FAILED), AccessTarget())
    assert plan.allow == (READ,)
    assert "ACLs were not archived after 1970" in plan.warnings[0]


def test_summary_distinguishes_none_from_unknown():
    assert "2 ACLs, 1 quota, 2 SCRAM users" in summarize_access(archive(READ, DENY))[0]
    assert summarize_access(archive(state=ReadState.NO_AUTHORIZER, quotas=(), users=())) == []
    assert "permission" in summarize_access(archive(state=ReadState.DENIED, read_ms=None, quotas=(), users=()))[0]
