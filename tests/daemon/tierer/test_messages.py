"""IPC messages: serialization, rejection of malformed input, errors, and framing with file descriptors."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.fakes.local_tier import view_of
from kit.golden import golden
from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, StartRefused, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.bucket import S3, Encryption
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.model import RemoteSettings
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_settings import TopicSettings
from tierd.config.validation import Protection
from tierd.daemon.tierer import messages as m
from tierd.ipc.channel import MAX_FDS, Channel, ChannelClosed, socket_pair
from tierd.ipc.rpc import (
    BadMessage,
    CallFailed,
    ErrorReply,
    Notice,
    Procedure,
    RpcPeer,
    pack,
    unpack,
)
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.status_queries import RefusedDelete
from tierd.reader.inventory.open_notices import OpenNotices
from tierd.remote.format.claims import ClaimHolder
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings
from tierd.remote.format.key_erasures import ErasureEnd, KeyErasure
from tierd.remote.format.node_reports import CoverageReport, NodeReport, StoppedTopic
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedRange, UnverifiedReason
from tierd.remote.format.views import (
    ArchivedPartition,
    ArchivedTopic,
    Claim,
    ClaimState,
    EpochStart,
    RemotePartition,
    RemoteStatus,
    TopicOrigin,
    Waiting,
    WaitReason,
)
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.wrappers.metering import Latencies
from tierd.status.problems import OpenNotice
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.storage.retention import RetainedSegment, RetentionRule
from tierd.storage.view import AbortedTxn, ComparedSegment, FollowedPartition, LogSeed, SegmentView, TimestampOffset
from tierd.tiering.context.bucket_usage import Pause, PauseResult, StoredRow, UsageRow
from tierd.tiering.erase.plan import (
    ErasedPartition,
    ErasePlan,
    EraseResult,
    EraseTarget,
    Erasure,
    KeyEraseResult,
    LocalSegments,
    Remainder,
    RemainderKind,
    TopicLiveness,
)
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandProgress,
    CommandResult,
    GapRow,
    KeyUsage,
    PinnedRange,
    UnfinishedPartition,
)
from tierd.tiering.interface.options import (
    ContinuedLog,
    LastCut,
    OpenReport,
    OpenRequest,
    ResumePoint,
    Role,
    RunIdentity,
    SourceState,
    SourceTopic,
    TiererOptions,
)
from tierd.tiering.interface.repairs import Repair, RepairKind
from tierd.tiering.retention.preview import ChangedLog, ChangePreview, PreviewRow, RemovedRange, RetentionPreview
from tierd.tiering.rewrite.plan import Obstacle, SkippedRange
from tierd.tiering.rewrite.report import CompactResult
from tierd.tiering.rewrite.rewriter import RewriteResult
from tierd.tiering.sweep.orphans import SweepResult, SweptRow
from tierd.tiering.why import Explanation
from tierd.watch.model.excluded_topics import ExcludedTopic
from tierd.watch.model.replicas import EndOffsets

NODE = NodeReport(
    node=1,
    host="h",
    tierd="1",
    written_ms=1,
    partitions=2,
    waiting_segments=3,
    waiting_bytes=4,
    oldest_waiting_ms=None,
    only_here_bytes=5,
)
PART = PartitionId(Uuid(bytes(range(16))), 7)
CLAIM = Claim(state=ClaimState.HELD, epoch=3, detail="x")
REMOTE = RemotePartition(id=PART, start=1, copied_to=None, log_start=2, size_bytes=3, leader_epoch=4)
TOPIC = TopicState(topic="t", topic_id=PART.topic_id, partitions=2, config={"a": "b"}, created_ms=1, deleted_ms=None)
KEY = KeyUsage(key_id="k", file=None, active=True, segments=1, bytes=2)
WAITING = Waiting(WaitReason.OPEN_TRANSACTION, "producer 7")
PARTS = (ArchivedPartition(remote=REMOTE, log_start=1, readable_to=2, log_end=3, epochs=(EpochStart(4, 1),)),)
ARCHIVED = ArchivedTopic(name="t", topic_id=PART.topic_id, created_ms=5, config={"a": "b"}, partitions=PARTS)


STAYING = RetainedSegment(
    SegmentView(base=1, next_base=2, size_bytes=3, largest_timestamp_ms=4, append_ms=5), 6, RetentionRule.SIZE, True
)
GOES = PreviewRow(tier="local", start=1, stop=2, bytes=3, rule="retention.ms", at_ms=None)
OUTLOOK = RetentionPreview(
    part=PART, topic="t", log_start=1, log_start_then=2, log_bytes=3, rows=(GOES,), more=4, first_retained=STAYING
)
REFUSED = RefusedDelete(where="t-0", objects="1 segment", bytes=1, why="locked", until_ms=None, again_ms=2)
FOLLOWED = FollowedPartition(
    name=TopicPartition("t", 7),
    id=PART,
    topic_partitions=8,
    directories=(Path("/kafka/t-7"), Path("/pins/t")),
    start=1,
    active_base=2,
    high_watermark=4,
    last_stable=3,
    leader_epoch=5,
)
GAP = GapRow(topic="t", partition=4, start=5, stop=6, accepted=True, why="w", who="ada@host")
RESULT = CommandResult(outcome=CommandOutcome.PINNED, left=(UnfinishedPartition(PART, "t", 4, WAITING),))
PROGRESS = CommandProgress(1, 2, 3, 4)
UNVERIFIED = UnverifiedRange(
    topic="t", topic_id="id", partition=0, notice_id="id", start=3, stop=None, reason="unknown end", noticed_ms=4
)
NOTICE = OpenNotice(
    topic="t",
    topic_id="a",
    partition=0,
    notice_id="b",
    start=1,
    stop=3,
    kept_as="t.displaced-1",
    kept_to=2,
    url="s3://b/",
)
FAILURE = Failure(operation=Operation.HEAD, error="denied", topic="orders", partition=0, attempts=2)
WHY = Explanation(reason="pinned", detail="x", start=1, stop=2, bytes=3)
PAUSED = PauseResult(before=None, after=Pause(since_ms=4, why=""), segments=5, bytes=6, in_progress=7)
LOCAL = LocalSegments(part=PART, segments=(STAYING.segment,), stop=2)
ERASED = ErasedPartition(topic_id=PART.topic_id, partition=7, stop=2, strays=(PART.topic_id,))
ERASURE = Erasure(topic="t", before_ms=None, requested_ms=1, partitions=(ERASED,))
REMOVED = RemovedRange(
    partition=1, start=2, stop=3, local_bytes=4, remote_bytes=5, local_only_bytes=0, max_timestamp_ms=6
)
KAFKA_TOPIC = KafkaTopicSettings(
    topic="t", topic_id=PART.topic_id, partitions=1, replication_factor=3, overrides={"a": "b"}
)
REMAINDER = Remainder(kind=RemainderKind.REFUSED, where="t-0", detail="locked", failed=True, until_ms=3)
SOURCE_TOPIC = SourceTopic(topic="t", topic_id=PART.topic_id, source_topic_id=None, samples=((0, 5, 9),))

REWRITTEN = RewriteResult(
    name=TopicPartition("orders", 0),
    skipped=[SkippedRange(start=0, stop=5, size_bytes=9, obstacle=Obstacle.LOCKED, detail="why", until_ms=1)],
)
KEY_ERASURE = KeyErasure(
    erasure_id=PART.topic_id,
    topic="orders",
    requested_ms=1,
    ends=(ErasureEnd(topic_id=PART.topic_id, partition=0, stop=5),),
    salt="00ff",
    digests=("ff00",),
)


def samples() -> list[tuple[Any, ...]]:
    """Return each message, followed by its reply and progress value if it has them."""
    view = view_of(golden("kafka") / "clean" / "txn-0", TopicSettings(retention_ms=5))
    identity = RunIdentity(
        holder=ClaimHolder(directory_id="d", machine_id="m", inode=1), host="h", incarnation=Uuid(b"i" * 16)
    )
    s3 = S3(endpoint="http://x", secret_access_key="s", ca_bundle=Path("/ca"))
    remote = RemoteSettings(url="s3://b/p/", s3=s3, encryption=Encryption(key_files=(Path("/a.pem"), Path("/b.pem"))))
    request = OpenRequest(
        views=(view, replace(view, pinned_by="x")),
        topics=(TOPIC,),
        local_epoch=-1,
        identity=identity,
        role=Role.PROMOTION,
        may_take_over=True,
        claimed=CLAIM,
    )
    report = OpenReport(
        claim=CLAIM,
        remotes={PART: REMOTE},
        topics=(TOPIC,),
        waiting=(PART,),
        archive_id=PART.topic_id,
        claimed_ms=5,
        last_cut=LastCut(4, {PART: 7}),
    )
    swept = SweepResult(outcome=CommandOutcome.DONE, rows=(SweptRow("orphan", ("a", "b"), 4, "why", True),))
    return [
        (m.configure(TiererOptions(remote=remote, state_dir=Path("/s"))), None),
        (m.reconfigure(TiererOptions(remote=remote, state_dir=Path("/s"), disk_drop_bytes=3)), None),
        (m.ping(), m.Health(4, 5, failed_uploads=1, latencies=(Latencies("GetObject", (1, 0), 3),))),
        (m.stop(), None),
        (m.get_usage("2026-12"), (UsageRow("2026-12", "t", "PutObject", 1, 2, 3),)),
        (
            m.read(PART, 4, 5, 6, True),
            m.ReadResult(3, (m.ReadSlice((m.ReadSpan(0, 1, 2),), (AbortedTxn(1, 2),), None),)),
        ),
        (m.release_read(3),),
        (m.find_timestamp(PART, 4, 5, 6), TimestampOffset(1, 2, None)),
        (m.find_largest_timestamp(PART, 4, 5), None),
        (m.get_status(), None, (RemoteStatus(remote=REMOTE, oldest_uncopied_ms=None, waiting=WAITING),)),
        (m.get_conditions(), m.Conditions(("note",), (REFUSED,))),
        (m.get_failures(), (FAILURE,)),
        (m.probe_conditional_writes(), True),
        (m.check_topic_name("orders"), None),
        (m.copy(), RESULT, PROGRESS),
        (m.plan_copy(), RESULT),
        (m.list_keys(), (KEY,)),
        (m.rotate_keys(), RESULT, PROGRESS),
        (m.sweep_bucket(True), swept, PROGRESS),
        (
            m.plan_erasure(EraseTarget("t", PART.topic_id), 4, (LOCAL,)),
            ErasePlan((ERASED,), (REMAINDER,), {PART.topic_id: TopicLiveness.LIVE}),
        ),
        (m.record_erasure(ERASURE), None),
        (m.erase_objects(ERASURE), EraseResult((REMAINDER,), is_settled=False), PROGRESS),
        (m.recheck_range(PART, 4, 5), 1),
        (m.repair_topic_file(PART.topic_id), None),
        (m.get_gaps(), (GAP,)),
        (m.accept_gap("t", 4, 5, None, "ada@host", "why", False), (GAP,)),
        (m.vouch_for_pins("t", False), (PinnedRange("t", 0, 3, 7, "/pins/t/id-0"),)),
        (m.acknowledge("t", "ada@host", "why", False), OpenNotices((NOTICE,), (UNVERIFIED,))),
        (m.set_pause(Pause(since_ms=4, why="x"), True), PAUSED),
        (m.preview_retention(4, "t"), m.RetentionPreviews("why", (OUTLOOK,))),
        (m.preview_change((ChangedLog(view, STAYING.segment),), False), (ChangePreview(REMOVED, None),)),
        (m.get_kafka_topic(PART.topic_id), KafkaTopicFile(4, (KAFKA_TOPIC,))),
        (m.explain_partition(PART), (WHY, Explanation(reason="r", detail="d"), None)),
        (m.get_stored(), (StoredRow("t", 1, 2),)),
        (m.open_bucket(request), report),
        (m.partition_changed(view),),
        (m.topic_changed(TOPIC),),
        (m.get_bucket_time(), None),
        (m.repairs_applied((Repair(RepairKind.RESTORE_TOPIC, "t", PART.topic_id, state=TOPIC),)),),
        (m.evict(), RESULT, PROGRESS),
        (m.get_producer_state(PART), LogSeed(b"\0\xff", b"0\n0\n")),
        (m.record_deletion(PART, 5), None),
        (m.publish_head(PART), None),
        (m.upload_now({PART: 5}), {PART: "why"}),
        (m.hold_uploads(PART), None),
        (m.compare_segments(view), (ComparedSegment(0, 9), ComparedSegment(5, 9, (3, 9), 6))),
        (m.verify_range(PART, 5, 7), True),
        (m.write_backup(Series.ACCESS, b"\0\xff"), None),
        (
            m.write_coverage(
                CoverageReport(stopped_topics=(StoppedTopic(topic="t", topic_id=PART.topic_id, reason="r", seen_ms=1),))
            ),
            None,
        ),
        (m.read_backup(Series.GROUPS), b"\0\xff"),
        (m.evict_local(PART, 4), 4),
        (m.move_log_start(PART, 4), 4),
        (m.roll_segments((PART,)), None),
        (m.remote_changed(REMOTE),),
        (m.claim_changed(CLAIM),),
        (
            m.topic_is_newer(
                PART.topic_id,
                RevisedConfig({"a": "b"}, {"a": 1}),
                TopicOrigin(created_ms=1, adopted=False, partitions=2),
            ),
        ),
        (m.tombstone_written(PART.topic_id),),
        (m.bind_source_cluster("cluster"), True),
        (m.get_unverified(), (UNVERIFIED,)),
        (m.get_recovery_point(PART), 5),
        (m.get_upload_totals(), (2, 4096)),
        (m.get_source_topic_id(PART.topic_id), PART.topic_id),
        (m.get_delete_retention(PART.topic_id, 5), 6),
        (m.flush_metadata(), None),
        (m.store_findings(), True),
        (m.get_source_policies(), {PART.topic_id: SourcePolicy.COMPACT}),
        (m.report_source(SourceState(cluster_id="cluster", topics=(SOURCE_TOPIC,), problems=("why",))), None),
        (m.begin_copy(5), None),
        (
            m.archive_source_metadata(CommandResult(outcome=CommandOutcome.DONE), 5, True),
            CommandResult(outcome=CommandOutcome.PINNED),
        ),
        (m.record_unverified((UnverifiedOffsets("t", PART, 3, None, UnverifiedReason.UNKNOWN_END),)), None),
        (m.retire_topic(PART.topic_id), None),
        (m.topic_removed(PART.topic_id),),
        (m.open_archive(), (ARCHIVED,)),
        (m.poll_topics(), m.TopicChanges((ARCHIVED,), (PART.topic_id,), "why")),
        (m.get_recovery_status(0, 1), RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=1, cause="active")),
        (
            m.choose_resume_point((ContinuedLog(part=PART, start=0, end=5, intact_end=3),)),
            ResumePoint(offsets=b"x", notes=("n",)),
        ),
        (m.read_protection(includes_owner=True), Protection(source_has_acls=True)),
        (m.get_fleet(), m.Fleet((NODE,), {"orders-0": 1}, {2: "not JSON"})),
        (m.get_excluded_topics(), (ExcludedTopic("t", "internal", "why", None),)),
        (m.get_own_report(), m.Fleet((NODE,), {"orders-0": 1})),
        (m.read_kafka_snapshot(next(iter(KafkaSeries))), b"\x28\xb5"),
        (m.upload_before_stop(timeout_ms=5), "why"),
        (m.compact("orders", dry=True), CompactResult(outcome=CommandOutcome.DONE, partitions=(REWRITTEN,))),
        (m.explain_rewrites(PART), REWRITTEN),
        (m.read_key_erasures(), (KEY_ERASURE,)),
        (m.record_key_erasure(KEY_ERASURE), None),
        (m.erase_keys(KEY_ERASURE, (b"\xff",)), KeyEraseResult(segments={PART: 1}, records={PART: 2})),
        (m.erase_keys_in_cluster(EraseTarget("t", None), ErasePlan((), ()), (b"k",), dry=True), KeyEraseResult()),
        (m.open_watch(), None),
        (m.poll_replicas(), m.ReplicaChanges((FOLLOWED,), (PART,), complete=False)),
        (m.set_tailed_partitions((PART,)),),
        (m.end_offsets_changed({PART: EndOffsets(high_watermark=4, last_stable=3, leader_epoch=5)}),),
    ]


def test_every_message_and_reply_survives_a_round_trip() -> None:
    declared = {value.name for value in vars(m).values() if isinstance(value, Procedure | Notice)}
    assert {row[0].name for row in samples()} == declared
    for row in samples():
        assert unpack(pack("reply", 1, row))[2] == row


def receive(raw: bytes) -> None:
    peer = RpcPeer("the peer", lambda body, fds: None, RemoteUnavailable)
    peer.register(*(cls.handled_by(lambda _: None) for cls in (m.release_read, m.tombstone_written, m.claim_changed)))
    peer.receive(raw, [])


def test_unexpected_notification_is_rejected() -> None:
    with pytest.raises(BadMessage, match="unexpected Nothing"):
        receive(pack("Nothing", 0, None))


@pytest.mark.parametrize(
    "raw", [b'["ReleaseRead",0,{"read_id":1}]', b"9" + pack("release_read", 0, ((1,), {}))], ids=["0.4.0", "later"]
)
def test_message_of_another_release_asks_for_a_restart(raw: bytes) -> None:
    with pytest.raises(BadMessage, match="restart the daemon"):
        receive(raw)


def test_errors_keep_the_class_that_the_caller_handles() -> None:
    class Throttled(RemoteUnavailable):
        """A subclass that the receiver does not know."""

    for error in (RemoteUnavailable("a"), StartRefused("b"), DiskFull("c"), UsageError("d")):
        back = ErrorReply.from_error(error).to_error()
        assert (type(back), str(back)) == (type(error), str(error))
    assert type(ErrorReply.from_error(Throttled("slow")).to_error()) is RemoteUnavailable
    corrupt = ErrorReply.from_error(CorruptFile("f", 5, "bad")).to_error()
    assert isinstance(corrupt, CorruptFile)
    assert (corrupt.where, corrupt.position, corrupt.reason) == ("f", 5, "bad")
    assert isinstance(ErrorReply.from_error(PermissionError("no")).to_error(), CallFailed)


class End:
    """One end of a channel, which records what it receives."""

    def __init__(self) -> None:
        self.got: list[tuple[bytes, list[int]]] = []
        self.arrived = asyncio.Event()
        self.closed = asyncio.Event()

    def message(self, body: bytes, fds: list[int]) -> None:
        self.got.append((body, fds))
        self.arrived.set()

    async def wait_for(self, count: int) -> None:
        while len(self.got) < count:
            self.arrived.clear()
            await self.arrived.wait()


def test_long_messages_and_descriptors_arrive_in_order(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"content")

    async def run() -> None:
        ours, theirs = socket_pair()
        near, far = End(), End()
        sender = Channel(ours, near.message, near.closed.set)
        receiver = Channel(theirs, far.message, far.closed.set)
        fd = os.open(tmp_path / "f", os.O_RDONLY)
        bodies = [b"", b"x", os.urandom(65_535), os.urandom(65_536), os.urandom(3_000_000), b"last"]
        for number, body in enumerate(bodies):
            sender.send(body, [fd] * number)
        await far.wait_for(len(bodies))
        assert [body for body, _ in far.got] == bodies
        assert [len(fds) for _, fds in far.got] == list(range(len(bodies)))
        received = [one for _, fds in far.got for one in fds]
        assert all(os.pread(one, 10, 0) == b"content" for one in received)
        for one in [fd, *received]:
            os.close(one)
        with pytest.raises(ValueError, match="descriptors"):
            sender.send(b"", [0] * (MAX_FDS + 1))
        receiver.close()
        await near.closed.wait()
        with pytest.raises(ChannelClosed):
            sender.send(b"nobody")

    asyncio.run(run())


def test_backlog_of_messages_does_not_monopolize_the_event_loop() -> None:
    async def run() -> None:
        ours, theirs = socket_pair()
        near, far, counts = End(), End(), set()
        sender = Channel(ours, near.message, near.closed.set)
        for _ in range(4):
            sender.send(bytes(10_000))
        receiver = Channel(theirs, far.message, far.closed.set)
        while len(far.got) < 4:
            counts.add(len(far.got))
            await asyncio.sleep(0)
        sender.close()
        receiver.close()
        assert counts == {0, 1, 2, 3}

    asyncio.run(run())
