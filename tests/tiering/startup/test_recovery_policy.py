"""Which startups are recoveries, as a table without I/O. The host of `test_comparison.py` has crashed in epoch 3."""

from dataclasses import replace

import pytest

from tierd.base.ids import PartitionId
from tierd.tiering.interface.repairs import RULES, LogBounds, Phase, RepairKind
from tierd.tiering.startup.comparison import compare
from tierd.tiering.startup.witnesses import LocalLog, StoredGroupBackup
from tiering.startup import test_comparison
from tiering.startup.test_comparison import COPY, NO_BUCKET, POLICY_KINDS, RECORDED, G, P, U, archived, claim, logs

FENCE, ANY_LOG, ROLLBACK = "FENCE_PRODUCERS", "CONTINUE_AFTER_LOSS", "REPORT_ROLLBACK t"
LOST_GROUPS = FENCE, "CONTINUE_AFTER_LOSS __consumer_offsets", "REPORT_LOST_DIRECTORY __consumer_offsets"
WAL = {"assigned": {P: 27}}
COORDINATOR = PartitionId(U.topic_id, 0)


def case(*expected, data=(), state=(), **others):
    return test_comparison.case(
        *expected, data={"epoch": 3, **dict(data)}, state={"claimed_epoch": 3, **dict(state)}, **others
    )


def transactional(stable_end=30, groups=8, missing=()):
    data = logs(groups=groups)
    data["logs"][P] = replace(data["logs"][P], stable_end=stable_end)
    data["logs"][COORDINATOR] = LocalLog("__transaction_state", LogBounds())
    return {**data, "missing": missing}


CASES = {
    "a crash": case(data=transactional(), bucket=WAL),
    "a crash without the bucket": case(bucket=NO_BUCKET),
    "a crash just after the claim": case(state={"claimed_epoch": 4}, bucket={"claims": (claim(4, 30),)}),
    "a crash just after a recovery": case(
        data=test_comparison.RESTORED, bucket={"groups": StoredGroupBackup(2, {G: 9})}
    ),
    "a lost state directory": case(state={"claimed_epoch": -1, "epoch": None}),
    "a directory that was moved after a shutdown": case(data={"is_clean": True}, start={"holder": COPY}),
    "a mirror": case(data=logs(0), start={"is_mirror": True}),
    "a copy of a running host": case(FENCE, ANY_LOG, start={"holder": COPY}),
    "a lost host": case(FENCE, ANY_LOG, data={"has_inherited_logs": True}),
    "a rollback that only a claim shows": case(FENCE, ANY_LOG, ROLLBACK, bucket={"claims": (claim(4, 30),)}),
    "the same, after a start without the bucket": case(
        FENCE, ANY_LOG, ROLLBACK, data={"epoch": 5}, state={"unclaimed": {P: 30}}, bucket={"claims": (claim(4, 30),)}
    ),
    "a rollback that only the groups show": case(
        FENCE, ANY_LOG, "CONTINUE_AFTER_LOSS __consumer_offsets", bucket={"groups": StoredGroupBackup(3, {G: 9})}
    ),
    "a power failure that has lost records": case(FENCE, ANY_LOG, "CONTINUE_AFTER_LOSS t", data=logs(28, reserved=30)),
    "a power failure without evidence of a loss": case(
        FENCE,
        ANY_LOG,
        "CONTINUE_AFTER_LOSS t",
        "REPORT_POWER_FAILURE t",
        "REPORT_KEPT_TAIL t 27 30",
        data={**transactional(), "unflushed": [P]},
        bucket=WAL,
    ),
    "a lost log that waits for the bucket": case(
        FENCE,
        "CONTINUE_AFTER_LOSS t",
        data={"logs": logs()["logs"] | {P: LocalLog("t", LogBounds(), waits_for_bucket=True)}, "missing": [P]},
        bucket=WAL,
    ),
    "a disk that is lost after a crash": case(
        FENCE, "CONTINUE_AFTER_LOSS t", "REPORT_LOST_DIRECTORY t", data={**logs(0), "missing": [P]}
    ),
    "a disk that is lost after a shutdown with everything uploaded": case(
        FENCE, data={**logs(0), "missing": [P]}, state={**RECORDED, **archived(end=30), "closed_epoch": 3}
    ),
    "a survivor with transactions": case(
        *LOST_GROUPS, "REPORT_KEPT_TAIL t 27 30", data=transactional(groups=0, missing=[G]), bucket=WAL
    ),
    "without a WAL, the group backup is the cut": case(
        *LOST_GROUPS, "REPORT_KEPT_TAIL t 25 30", data=transactional(groups=0, missing=[G])
    ),
    "a survivor without transactions": case(*LOST_GROUPS, data={**logs(groups=0), "missing": [G]}, bucket=WAL),
    "an offline disk": case("REPORT_KEPT_TAIL t 27 30", data={**transactional(), "has_offline_logs": True}, bucket=WAL),
    "a lost coordinator without an open transaction": case(
        FENCE, "REPORT_LOST_DIRECTORY __transaction_state", data=transactional(missing=[COORDINATOR]), bucket=WAL
    ),
    "a lost coordinator with an open transaction": case(
        FENCE,
        "CONTINUE_AFTER_LOSS __transaction_state",
        "REPORT_LOST_DIRECTORY __transaction_state",
        "REPORT_KEPT_TAIL t 27 30",
        data=transactional(29, missing=[COORDINATOR]),
        bucket=WAL,
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_recovery_policy(name):
    *witnesses, expected = CASES[name]
    repairs = [repair for repair in compare(*witnesses) if repair.kind in POLICY_KINDS]
    found = [" ".join(map(str, filter(None, [one.kind.name, one.topic, one.start, one.stop]))) for one in repairs]
    assert found == expected


def test_each_kind_of_repair_has_a_row_in_the_order_of_the_phases():
    assert set(RULES) == set(RepairKind)
    phases = [rule.phase.value for rule in RULES.values()]
    assert phases == sorted(phases)
    for rule in RULES.values():
        assert (rule.handler is None) == (rule.phase is Phase.COMPARISON)
