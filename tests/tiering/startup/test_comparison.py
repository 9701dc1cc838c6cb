"""The comparison of the data directories, the state directory and the bucket, as a table without I/O.

Each case changes a host on which all three agree: topic `t` has offsets 0 to 29, of which 0 to 19 are uploaded.
"""

from dataclasses import replace

import pytest

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_precedence import TopicDefaults
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, TopicStart
from tierd.remote.format.heads import Head
from tierd.storage.fs.node_and_topic_ids import placeholder_topic_id
from tierd.tiering.interface.repairs import AccessBaseline, GroupBaseline, HostState, LogBounds, RepairKind
from tierd.tiering.startup.comparison import compare, correct_head
from tierd.tiering.startup.witnesses import (
    NEVER,
    BucketWitness,
    DataWitness,
    LocalLog,
    StartKind,
    StateWitness,
    StoredAccessBackup,
    StoredGroupBackup,
    StoredTopic,
)

T = TopicState(topic="t", topic_id=Uuid(b"t" * 16), partitions=1, config={}, created_ms=5, adopted=False)
U = replace(T, topic="u", topic_id=Uuid(b"u" * 16))
OLDER_T = replace(T, topic_id=Uuid(b"o" * 16), created_ms=1)
NEWER_T = replace(T, topic_id=Uuid(b"n" * 16), created_ms=9)
REVISED_T = replace(T, config={"retention.ms": "1"}, revisions={"retention.ms": 1})
P, G = PartitionId(T.topic_id, 0), PartitionId(Uuid(b"g" * 16), 0)
HOLDER = ClaimHolder(directory_id="d", machine_id="m", inode=1)
COPY, OTHER_DIRECTORY = replace(HOLDER, inode=2), replace(HOLDER, directory_id="e")
NO_BUCKET = None
POLICY_KINDS = (
    RepairKind.FENCE_PRODUCERS,
    RepairKind.CONTINUE_AFTER_LOSS,
    RepairKind.REPORT_LOST_DIRECTORY,
    RepairKind.REPORT_POWER_FAILURE,
    RepairKind.REPORT_ROLLBACK,
    RepairKind.REPORT_KEPT_TAIL,
)
"""See `test_recovery_policy.py`."""


def deleted(topic):
    return replace(topic, deleted_ms=7)


def claim(epoch, first, holder=HOLDER, topics=(T,)):
    starts = tuple(TopicStart(topic=one.topic, topic_id=one.topic_id, first_append={0: first}) for one in topics)
    incarnation = Uuid(bytes([epoch]) * 16)
    return OwnerClaim(epoch=epoch, incarnation=incarnation, holder=holder, host="h", claimed_ms=0, topics=starts)


def logs(end=30, *, start=0, groups=8, reserved=0):
    found = {P: LocalLog("t", LogBounds(start, end), reserved), G: LocalLog("__consumer_offsets", LogBounds(0, groups))}
    return {"logs": found, "groups": GroupBaseline(epoch=3, ends={0: groups}, damaged=() if groups else (0,))}


def cached(*topics):
    return {"cached_topics": {topic.topic_id: topic for topic in topics}}


def stored(*topics, without_file=()):
    return {"topics": (*topics, *without_file), "files": {one.topic_id: StoredTopic(one, 3) for one in topics}}


def archived(*topics, start=0, end=20):
    return {"archived": {PartitionId(topic.topic_id, 0): LogBounds(start, end) for topic in (T, *topics)}}


def case(*expected, data=(), state=(), bucket=(), start=()):
    """Each of *expected* is the name of a kind of repair, with its offsets if it has any."""
    shown = {**logs(), **dict(data)}
    host = HostState(**{name: shown.pop(name) for name in shown.keys() & HostState.__annotations__})
    all_data = DataWitness(host=host, **shown)
    agreed = {"topics": (T,), "epoch": 3, "access": AccessBaseline(epoch=3, revision=2), **cached(T), **archived()}
    backups = {"groups": StoredGroupBackup(3, {G: 8, P: 25}), "access": StoredAccessBackup(3, 2)}
    in_bucket = {**stored(T), "claims": (claim(3, 10),), **backups, **dict(bucket or ())}
    kind = StartKind(**{"defaults": TopicDefaults(tiering=True), "holder": HOLDER, **dict(start)})
    witnesses = (
        all_data,
        StateWitness(**{**agreed, **dict(state)}),
        None if bucket is None else BucketWitness(**in_bucket),
    )
    return *witnesses, kind, list(expected)


RESTORED = {"earlier_groups": {3: GroupBaseline(epoch=2, ends={0: 0}, damaged=(0,))}}
NO_GROUP_FILE = {"groups": None}
DELETED_IN_RUN_3 = {"group_file": StoredGroupBackup(3, {G: 8, P: 25}, log_starts={P: 5})}
RECORDED = {"recorded": {P: LogBounds(0, 30)}}
CASES = {
    "all agree": case(),
    "a new installation": case(
        data={"logs": {}, "groups": GroupBaseline(epoch=-1)},
        state={"topics": (), "cached_topics": {}, "archived": {}, "epoch": None, "access": AccessBaseline(epoch=None)},
        bucket={**stored(), "claims": (), "groups": None, "access": None},
    ),
    "an upgrade": case(bucket={"groups": StoredGroupBackup(3, {}), "access": StoredAccessBackup(3, 0)}),
    "the backups are older than the host": case(
        bucket={"groups": StoredGroupBackup(2, {G: 5}), "access": StoredAccessBackup(2, 1)}
    ),
    # groups that a recent startup has restored
    "their backup is not stored yet": case(
        "RESTORE_GROUPS", data=RESTORED, state={"claimed_epoch": 3}, bucket={"groups": StoredGroupBackup(2, {G: 5})}
    ),
    "their backup is stored": case(data=RESTORED, state={"claimed_epoch": 3}),
    "a successor's backup is later than all their commits": case(
        "RESTORE_GROUPS 8 0", data=RESTORED, state={"claimed_epoch": 3}, bucket={"groups": StoredGroupBackup(5, {})}
    ),
    "but not if that startup never held its claim": case(
        "RESTORE_GROUPS", data=RESTORED, state={"claimed_epoch": 2}, bucket={"groups": StoredGroupBackup(5, {})}
    ),
    # logs
    "a removed directory": case("ADVANCE_LOG 0 20", "SKIP_OFFSETS 20 30", data=logs(0), state=RECORDED),
    "a removed directory without the bucket": case(
        "ADVANCE_LOG 0 20", "SKIP_OFFSETS 20 30", data=logs(0), state=RECORDED, bucket=NO_BUCKET
    ),
    "a mirror fetches again": case(
        "ADVANCE_LOG 0 20", "REFETCH_OFFSETS 20 30", data=logs(0), state=RECORDED, start={"is_mirror": True}
    ),
    "the log has found its own gap": case(data=logs(22, reserved=30), state=RECORDED),
    "only the group file knows the offsets": case("SKIP_OFFSETS 22 25", data=logs(22)),
    "only a claim knows the offsets": case("SKIP_OFFSETS 30 40", bucket={"claims": (claim(3, 10), claim(4, 40))}),
    "a copy's claim counts": case("SKIP_OFFSETS 30 40", bucket={"claims": (claim(4, 40, COPY),)}),
    "the claim of an offline partition says nothing": case(
        "SKIP_OFFSETS 30 40", bucket={"claims": (claim(4, 40), claim(5, NEVER))}
    ),
    "a recovery has continued at the remote end": case(
        data=logs(20), bucket={"claims": (claim(3, 40, OTHER_DIRECTORY), claim(4, 0, topics=()))}
    ),
    "the bucket has recorded a deletion": case("RAISE_LOG_START 0 15", state=archived(start=15)),
    "the group file has recorded a deletion": case("RAISE_LOG_START 0 5", bucket=DELETED_IN_RUN_3),
    "and a later run has written no group file": case(
        "RAISE_LOG_START 0 5", state={"epoch": 4}, bucket={**DELETED_IN_RUN_3, "claims": (claim(3, 10), claim(4, 30))}
    ),
    "but another host has owned the bucket since": case(
        state={"epoch": 5},
        bucket={
            **DELETED_IN_RUN_3,
            "claims": (claim(3, 10), claim(4, 30, replace(HOLDER, directory_id="other")), claim(5, 30)),
        },
    ),
    "the registry has recorded a deletion": case("RAISE_LOG_START 0 25", state={"recorded": {P: LogBounds(25, 30)}}),
    "deleted offsets are no gap": case(
        "RAISE_LOG_START 0 40", state={"recorded": {P: LogBounds(40, 40)}}, bucket=NO_GROUP_FILE
    ),
    "a later local deletion stays": case(data=logs(start=25)),
    # starts without the bucket
    "an ordinary outage": case(state={"unclaimed": {P: 25}}),
    "offsets were reused": case("REPORT_REUSED_OFFSETS 21 25", state={"unclaimed": {P: 21}}),
    "reused offsets are lost with their log": case(
        *("ADVANCE_LOG 0 20", "SKIP_OFFSETS 20 30", "REPORT_REUSED_OFFSETS 12 25"),
        data=logs(0),
        state={"unclaimed": {P: 12}, **RECORDED},
    ),
    "uploaded offsets were reused": case(
        *("DISCARD_LOG 12 20", "SKIP_OFFSETS 20 30", "REPORT_REUSED_OFFSETS 12 25", "RESET_TRANSACTIONAL_OFFSETS"),
        state={"unclaimed": {P: 12}},
        bucket={"diverged": {P: 12}},
    ),
    "a takeover chooses the bucket's history": case(
        "DISCARD_LOG 12 20",
        "RESET_TRANSACTIONAL_OFFSETS",
        state={"unclaimed": {P: 12}, **RECORDED},
        bucket={"diverged": {P: 12}, **NO_GROUP_FILE},
        start={"is_takeover": True},
    ),
    "a topic's name was used again": case(
        "REPORT_HIDDEN_TOPIC 0 20",
        state={"unpublished": {T.topic_id}, **archived(OLDER_T)},
        bucket={**stored(OLDER_T, without_file=[T]), "claims": (claim(3, 0, topics=[OLDER_T]),)},
    ),
    # topics
    "a newer topic": case("RESTORE_TOPIC", state=archived(U), bucket=stored(T, U)),
    "a newer topic without uploads": case(
        "RESTORE_TOPIC", "SKIP_OFFSETS 0 10", bucket={**stored(T, U), "claims": (claim(3, 10, topics=[T, U]),)}
    ),
    "a newer topic without its file": case("RESTORE_TOPIC", state=archived(U), bucket=stored(T, without_file=[U])),
    "a topic of the plugin": case(
        state=archived(U), bucket={**stored(T, without_file=[U]), "claims": (claim(3, 10, topics=[T, U]),)}
    ),
    "a failed creation": case(bucket=stored(T, without_file=[U])),
    "a topic without an id": case(data={"unidentified": ["u"]}, bucket=stored(T, U)),
    "the file of a topic without an id": case(bucket=stored(T, replace(U, topic_id=placeholder_topic_id("u")))),
    "an earlier topic of the name": case(state=archived(OLDER_T), bucket=stored(T, OLDER_T)),
    "a deletion does not uncover an earlier topic": case("DELETE_TOPIC", bucket=stored(deleted(T), OLDER_T)),
    "a deleted topic": case("DELETE_TOPIC", data=logs(0), state=RECORDED, bucket=stored(deleted(T))),
    "a deleted topic without the bucket": case("DELETE_TOPIC", state=cached(deleted(T)), bucket=NO_BUCKET),
    "a replaced topic": case("DELETE_TOPIC", "RESTORE_TOPIC", bucket=stored(deleted(T), NEWER_T)),
    "an unpublished deletion": case(state={"topics": (T, deleted(U))}, bucket=stored(T, U)),
    "a tombstone was replaced": case("REWRITE_TOPIC_FILE", state=cached(T, deleted(U)), bucket=stored(T, U)),
    "more partitions": case("RESTORE_PARTITIONS 1 3", bucket=stored(replace(T, partitions=3))),
    "newer settings in the bucket": case("TAKE_SETTINGS", bucket=stored(REVISED_T)),
    "newer settings in the catalog": case("TAKE_SETTINGS", state=cached(REVISED_T), bucket=NO_BUCKET),
    "an older topic file": case("REWRITE_TOPIC_FILE", state={"topics": (REVISED_T,), **cached(REVISED_T)}),
    "unpublished settings": case(state={"topics": (REVISED_T,), **cached(REVISED_T), "unpublished": {T.topic_id}}),
    "a missing topic file": case("REWRITE_TOPIC_FILE", bucket=stored(without_file=[T])),
    # groups, ACLs and quotas
    "a later group file of the same run": case("RESTORE_GROUPS 5 0", data=logs(groups=5)),
    "a group file of a later run": case("RESTORE_GROUPS 8 0", bucket={"groups": StoredGroupBackup(4, {G: 2})}),
    "commits since a start without the bucket": case(
        "RESTORE_GROUPS 5 0", data={**logs(groups=50), "groups": GroupBaseline(epoch=3, ends={0: 5})}
    ),
    "a hole in the offsets log": case(
        "RESTORE_GROUPS 8 0", data={**logs(groups=9), "groups": GroupBaseline(epoch=3, ends={0: 9}, damaged=(0,))}
    ),
    "removed groups and an earlier release's file": case(
        "RESTORE_GROUPS", data=logs(groups=0), bucket={"groups": StoredGroupBackup(3, {})}
    ),
    "no offsets topic": case("RESTORE_GROUPS", data={"logs": {}, "groups": GroupBaseline(epoch=3)}),
    "the backup has all commits": case("RESTORE_GROUPS", data=logs(groups=0), state={"recorded": {G: LogBounds(0, 8)}}),
    "commits after the backup": case("REPORT_RECENT_STATE_LOST 8 9", state={"recorded": {G: LogBounds(0, 9)}}),
    "commits without a backup": case(
        "REPORT_GROUPS_LOST 8 9", state={"recorded": {G: LogBounds(0, 9)}}, bucket=NO_GROUP_FILE
    ),
    "later ACLs of the same run": case("RESTORE_ACCESS", bucket={"access": StoredAccessBackup(3, 3)}),
    "ACLs of a later run": case("RESTORE_ACCESS", bucket={"access": StoredAccessBackup(4, 0)}),
    "a new registry": case("RESTORE_ACCESS", state={"access": AccessBaseline(epoch=None)}),
}


@pytest.mark.parametrize("name", CASES)
def test_comparison(name):
    *witnesses, expected = CASES[name]
    repairs = [repair for repair in compare(*witnesses) if repair.kind not in POLICY_KINDS]
    found = [f"{repair.kind.name} {repair.start} {repair.stop}".removesuffix(" 0 0") for repair in repairs]
    assert found == expected


HEAD = Head(
    topic="t", topic_id=T.topic_id, partition=0, epoch=3, incarnation=Uuid(b"i" * 16), updated_ms=1, log_start=9
)


@pytest.mark.parametrize(
    ("head", "written", "latest_start", "log_start"),
    [
        (HEAD, None, None, 9),
        (HEAD, replace(HEAD, log_start=2), None, 2),
        (HEAD, replace(HEAD, log_start=2, updated_ms=0), None, 9),
        (HEAD, None, 4, 4),
        (HEAD, None, 12, 9),
        (replace(HEAD, erased_to=6), None, 4, 6),
    ],
)
def test_head_counts_unless_it_is_contradicted(head, written, latest_start, log_start):
    assert correct_head(head, written, latest_start).log_start == log_start
