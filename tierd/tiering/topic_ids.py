"""Finds or assigns the id under which a topic is archived. Blocking; the partition directories are only read.

Import, watch mode and own mode all call `resolve_topic_id`, so they agree on the id. `continuity` makes the decision.
"""

import logging
import os
import struct
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.errors import PreconditionFailed
from tierd.remote.format.topic_files import (
    BatchFingerprint,
    PartitionEvidence,
    TopicHistory,
    read_topic_ids,
    write_topic_ids,
)
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import DELETE_HORIZON, HEADER_BYTES, LENGTH_END, MAGIC
from tierd.storage.fs.directory_lock import identify_directory
from tierd.storage.fs.node_and_topic_ids import generate_id
from tierd.storage.recovery.directory_inspection import resolve_files

log = logging.getLogger(__name__)

_ATTEMPTS = 20
"""Every failed attempt means that another writer succeeded, so this many can start at the same moment."""


class FollowerLagging(Exception):
    """The topic id cannot be decided until a follower has caught up, or the leader has started a new history."""


@dataclass(frozen=True, slots=True)
class TopicIdResolution:
    topic_id: Uuid
    is_new: bool = False
    """Whether this call started the history. In a dry run, a new id is only a placeholder."""
    reason: str | None = None
    """Why a new history was started although the name had one. Report it to the user."""
    etag: str | None = None
    """Of the topic id file after this call. None if the topic has none."""


def resolve_topic_id(
    bucket: Bucket,
    topic: str,
    directories: Mapping[int, Path],
    *,
    now_ms: int,
    cluster_id: str | None = None,
    kafka_topic_id: Uuid | None = None,
    watched: bool = False,
    followers: Collection[int] = (),
    dry_run: bool = False,
) -> TopicIdResolution:
    """Return the id of the history that the partition *directories* of *topic* continue, recording it if necessary.

    Pass all local partitions of the topic, including empty ones. Call this for topics that have an id in
    `partition.metadata` too (*kafka_topic_id*): they may have been archived under an assigned id before Kafka added
    its own. If the name has no assigned ids, that costs one GET and returns *kafka_topic_id*.

    *watched* means that the directories are in-sync replicas of a running cluster. *followers* are the partitions
    among them that may lag behind their leaders. Raises FollowerLagging (only with *followers*), RemoteUnavailable,
    CorruptFile (the topic id file is damaged; it is never overwritten) and OSError.
    """
    for _ in range(_ATTEMPTS):
        file, etag = read_topic_ids(bucket.store, bucket.keys, topic)
        if kafka_topic_id is not None and _keeps_kafka_id(bucket, topic, file.histories, kafka_topic_id):
            return TopicIdResolution(kafka_topic_id, etag=etag)
        logs = [
            _observe_log(number, path, file.histories, watched=watched, may_lag=number in followers)
            for number, path in directories.items()
        ]
        observed = ObservedTopic(logs=logs, cluster_id=cluster_id, kafka_topic_id=kafka_topic_id, watched=watched)
        decision = decide_topic_id(file.histories, observed, generate_id(), now_ms)
        if decision is None:
            raise FollowerLagging(topic)
        if decision.histories != file.histories and not dry_run:
            try:
                etag = write_topic_ids(bucket.store, bucket.keys, replace(file, histories=decision.histories), etag)
            except PreconditionFailed:
                continue
            fields = {"topic": topic, "topic_id": str(decision.topic_id)}
            if decision.reason is not None:
                log.warning("the topic is archived under a new id because %s", decision.reason, extra=fields)
            elif decision.is_new:
                log.info("assigned a topic id", extra=fields)
        return TopicIdResolution(decision.topic_id, decision.is_new, decision.reason, etag)
    raise RemoteUnavailable(f"cannot update {bucket.keys.topic_ids(topic)}: other writers changed it {_ATTEMPTS} times")


def _keeps_kafka_id(bucket: Bucket, topic: str, histories: Sequence[TopicHistory], kafka_topic_id: Uuid) -> bool:
    """Whether the topic has no assigned id, or is already archived under Kafka's id."""
    if not histories:
        return True
    if any(history.kafka_topic_id == kafka_topic_id for history in histories):
        return False
    return any(True for _ in bucket.store.list(bucket.keys.heads_folder(topic, kafka_topic_id)))


def _observe_log(
    partition: int, directory: Path, histories: Sequence[TopicHistory], *, watched: bool, may_lag: bool
) -> ObservedLog:
    identity = identify_directory(directory)
    reader = FingerprintReader(directory)
    recorded = (history.partitions[partition] for history in histories if partition in history.partitions)
    offsets = {batch.last_offset for evidence in recorded for batch in evidence.batches}
    observed = ObservedLog(
        partition=partition,
        directory=identity.digest if identity.is_unique else None,
        # The last batch of a running log changes constantly, and recording it would rewrite the file every time.
        sample=reader.sample(include_last_batch=not watched),
        batches_at={offset: batch for offset in offsets if (batch := reader.find(offset)) is not None},
        may_lag=may_lag,
    )
    if identify_directory(directory) != identity:
        raise FileNotFoundError(f"{directory} was replaced while it was being read")
    return observed


# --- Decides whether partition logs without a topic id belong to an archived topic of the same name. No I/O.
# Each topic that has had the name is recorded in the bucket as a history. Without Kafka's topic ids, a topic that was
# deleted and created again looks like the old one. Joining two topics mixes their offsets for good, whereas a needless
# new id only stores some records twice. A history is therefore continued only on evidence. The rules are listed in
# remote/LAYOUT.md, "Assigned topic ids".
MAX_BATCHES = 8
MAX_DIRECTORIES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedLog:
    """One local replica of a partition."""

    partition: int
    directory: str | None
    """The identity of its directory. None if the file system cannot provide a unique one."""
    sample: tuple[BatchFingerprint, ...] = ()
    """Batches to record as evidence. Empty if the log has no records."""
    batches_at: Mapping[int, BatchFingerprint] = field(default_factory=dict)
    """The local batch that contains the last offset of each recorded batch, if there is one."""
    may_lag: bool = False
    """Whether it is a follower, which may not have fetched the batches that its leader has recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedTopic:
    """The local replicas of one topic. Kafka deletes a topic as a whole, so they all belong to one history."""

    logs: Sequence[ObservedLog]
    cluster_id: str | None = None
    kafka_topic_id: Uuid | None = None
    """From `partition.metadata`."""
    watched: bool = False
    """Whether the logs are in-sync replicas of a running cluster."""


class Continuity(Enum):
    """The result of comparing logs with a history, in descending order of precedence."""

    DIFFERENT = auto()
    SAME = auto()
    UNPROVEN = auto()
    """The history has records in these partitions, and nothing connects them with the logs."""
    PENDING = auto()
    """Like UNPROVEN, but the logs are followers, and the recorded batches may still arrive."""
    NO_RECORDS = auto()
    """The history has no records in these partitions, so the logs cannot contradict it."""


@dataclass(frozen=True, slots=True)
class Comparison:
    continuity: Continuity
    reason: str = ""
    """For DIFFERENT, UNPROVEN and PENDING."""


@dataclass(frozen=True, slots=True)
class TopicIdDecision:
    histories: tuple[TopicHistory, ...]
    """What the bucket must record before `topic_id` is used."""
    topic_id: Uuid
    is_new: bool = False
    reason: str | None = None
    """Why a new history was started although the name had one."""


def decide_topic_id(
    histories: Sequence[TopicHistory], topic: ObservedTopic, new_id: Uuid, now_ms: int
) -> TopicIdDecision | None:
    """Choose the history that *topic* continues, or start one with *new_id* or the id that Kafka has assigned.

    Return None if the choice depends on batches that a follower may still fetch.
    """
    comparisons = [compare_topic(history, topic) for history in histories]
    index = _choose_history(histories, comparisons, topic)
    if index is not None:
        updated = _add_evidence(histories[index], topic)
        return TopicIdDecision((*histories[:index], updated, *histories[index + 1 :]), updated.topic_id)
    rejected = [(history, result) for history, result in zip(histories, comparisons, strict=True) if result.reason]
    if topic.kafka_topic_id is not None:
        new_id = topic.kafka_topic_id
        rejected = [(history, result) for history, result in rejected if history.kafka_topic_id is None]
        superseded = any(history.kafka_topic_id is not None for history in histories[-1:])
        if not rejected or superseded:
            return TopicIdDecision(tuple(histories), new_id)
    if any(result.continuity is Continuity.PENDING for _, result in rejected):
        return None
    reason = f"it does not continue topic id {rejected[-1][0].topic_id}: {rejected[-1][1].reason}" if rejected else None
    started = _add_evidence(TopicHistory(topic_id=new_id, created_ms=now_ms, reason=reason), topic)
    return TopicIdDecision((*histories, started), new_id, is_new=True, reason=reason)


def _choose_history(
    histories: Sequence[TopicHistory], comparisons: Sequence[Comparison], topic: ObservedTopic
) -> int | None:
    newest_first = [index for index in reversed(range(len(histories))) if _is_same_cluster(histories[index], topic)]
    same = [index for index in newest_first if comparisons[index].continuity is Continuity.SAME]
    if topic.kafka_topic_id is not None:
        bound = [index for index, history in enumerate(histories) if history.kafka_topic_id == topic.kafka_topic_id]
        return next(iter(bound or same), None)
    # All brokers of a running cluster follow the history that one of them started last.
    running = [index for index in newest_first if histories[index].watched][:1] if topic.watched else []
    for candidates in (running, same, newest_first[:1]):
        for index in candidates:
            is_newest_choice = index >= max(same, default=index)
            if is_newest_choice and comparisons[index].continuity in (Continuity.SAME, Continuity.NO_RECORDS):
                return index
    return None


def _is_same_cluster(history: TopicHistory, topic: ObservedTopic) -> bool:
    return None in (history.cluster_id, topic.cluster_id) or history.cluster_id == topic.cluster_id


def compare_topic(history: TopicHistory, topic: ObservedTopic) -> Comparison:
    """Decide whether the local logs of *topic* continue the recorded *history* of a topic with that name.

    One contradicting partition rejects the history. Otherwise one matching partition confirms it.
    """
    if not _is_same_cluster(history, topic):
        return Comparison(Continuity.DIFFERENT, f"that topic belongs to cluster {history.cluster_id}")
    if None not in (history.kafka_topic_id, topic.kafka_topic_id) and history.kafka_topic_id != topic.kafka_topic_id:
        return Comparison(Continuity.DIFFERENT, f"Kafka's id of that topic is {history.kafka_topic_id}")
    results = [_compare_log(history.partitions.get(log.partition, PartitionEvidence()), log) for log in topic.logs]
    return min(results, key=lambda result: result.continuity.value, default=Comparison(Continuity.NO_RECORDS))


def _compare_log(evidence: PartitionEvidence, log: ObservedLog) -> Comparison:
    pairs = [
        (batch, log.batches_at[batch.last_offset]) for batch in evidence.batches if batch.last_offset in log.batches_at
    ]
    for recorded, local in pairs:
        if _contradicts(recorded, local):
            reason = f"partition {log.partition} has different records at offset {recorded.last_offset}"
            return Comparison(Continuity.DIFFERENT, reason)
    if log.directory in evidence.directories or any(recorded == local for recorded, local in pairs):
        return Comparison(Continuity.SAME)
    if evidence.batches:
        reason = f"partition {log.partition} is in another directory and has none of the recorded batches"
        return Comparison(Continuity.PENDING if log.may_lag else Continuity.UNPROVEN, reason)
    return Comparison(Continuity.NO_RECORDS)


def _contradicts(recorded: BatchFingerprint, local: BatchFingerprint) -> bool:
    """Whether two batches at one offset differ in a way that neither a leader election nor compaction explains."""
    if recorded == local or recorded.leader_epoch != local.leader_epoch:
        return False
    has_same_offsets = (recorded.first_offset, recorded.last_offset) == (local.first_offset, local.last_offset)
    return not has_same_offsets or recorded.records == local.records


def _add_evidence(history: TopicHistory, topic: ObservedTopic) -> TopicHistory:
    """Return *history* with the batch fingerprints and directories of the topic's logs added.

    Idempotent, so brokers stop writing once each has added its own evidence.
    """
    partitions = dict(history.partitions)
    for log in topic.logs:
        partitions[log.partition] = _merge_evidence(partitions.get(log.partition, PartitionEvidence()), log)
    return replace(
        history,
        cluster_id=history.cluster_id or topic.cluster_id,
        kafka_topic_id=history.kafka_topic_id or topic.kafka_topic_id,
        watched=history.watched or topic.watched,
        partitions=partitions,
    )


def _merge_evidence(evidence: PartitionEvidence, log: ObservedLog) -> PartitionEvidence:
    """Add the log's sampled batches and its directory to the *evidence* that identifies the partition.

    Keep the oldest batch, which a re-created topic reaches first, and the newest, which new replicas have.
    """
    recorded_to = max((batch.last_offset for batch in evidence.batches), default=-1)
    batches = (*evidence.batches, *(batch for batch in log.sample if batch.last_offset > recorded_to))
    directories = evidence.directories
    if log.directory is not None and log.directory not in directories:
        directories = (*directories, log.directory)[-MAX_DIRECTORIES:]
    return PartitionEvidence(batches=(*batches[:1], *batches[1:][1 - MAX_BATCHES :]), directories=directories)


# --- Reads the header fields that identify batches (fingerprints) from a partition directory, in any message format.
# Blocking; nothing is written. Kafka may be writing to the directory. A batch that cannot be found or parsed is left
# out, which can only weaken the evidence that two logs are the same.
_PREFIX = struct.Struct(">qiIb")  # offset, length, CRC (v0, v1) or leader epoch (v2), magic
_V2 = struct.Struct(">12xixIhi30xi")  # leader epoch, CRC, attributes, last offset delta, record count
_INDEX_ENTRY = struct.Struct(">II")  # relative offset, position
_MIN_LEGACY_BYTES = 26
_MAX_OFFSET = 2**63 - 1


class FingerprintReader:
    """A view of the segments that one directory had when the reader was created. All methods raise OSError."""

    def __init__(self, directory: Path, bases: Sequence[int] | None = None) -> None:
        """*bases* are the ascending base offsets of the segments. By default the directory is listed."""
        self._directory = directory
        self._bases = resolve_files(directory).bases if bases is None else bases

    def find_newest_base(self) -> int | None:
        """Return the base offset of the newest segment that has a batch."""
        return next((base for base in reversed(self._bases) if self._find_first([base])), None)

    def sample(self, *, include_last_batch: bool) -> tuple[BatchFingerprint, ...]:
        """Return the first batches of the oldest and the newest non-empty segment, in ascending offset order."""
        found = {self._find_first(self._bases), self._find_first(reversed(self._bases))}
        if include_last_batch:
            found.add(self._find_last())
        return tuple(sorted(filter(None, found), key=lambda batch: batch.last_offset))

    def find(self, offset: int) -> BatchFingerprint | None:
        """Return the batch that contains *offset*. A v0 or v1 batch is found only by its last offset."""
        index = bisect_right(self._bases, offset)
        batches = self._read_from(self._bases[index - 1], offset) if index else iter(())
        batch = next((batch for batch in batches if batch.last_offset >= offset), None)
        return batch if batch is not None and batch.first_offset <= offset else None

    def _find_first(self, bases: Iterable[int]) -> BatchFingerprint | None:
        return next((batch for base in bases for batch in self._read(base, 0)), None)

    def _find_last(self) -> BatchFingerprint | None:
        for base in reversed(self._bases):
            last = max(self._read_from(base, _MAX_OFFSET), key=lambda batch: batch.last_offset, default=None)
            if last is not None:
                return last
        return None

    def _read_from(self, base: int, offset: int) -> Iterator[BatchFingerprint]:
        """Yield the batches of one segment, starting at or before *offset*."""
        indexed_offset, position = self._search_index(base, offset)
        first = next(self._read(base, position), None)
        is_index_valid = first is not None and base <= first.last_offset <= indexed_offset
        return self._read(base, position if is_index_valid else 0)

    def _search_index(self, base: int, offset: int) -> tuple[int, int]:
        """Return the last (offset, position) entry at or before *offset*, or the start of the segment."""
        try:
            file = (self._directory / file_names.index_file(base)).open("rb", buffering=0)
        except FileNotFoundError:
            return base, 0
        with file:

            def read_entry(number: int) -> tuple[int, int]:
                raw = os.pread(file.fileno(), _INDEX_ENTRY.size, number * _INDEX_ENTRY.size)
                relative, position = _INDEX_ENTRY.unpack(raw.ljust(_INDEX_ENTRY.size, b"\0"))
                return (base + relative, position) if position else (_MAX_OFFSET + 1, 0)  # preallocated space

            entries = range(os.fstat(file.fileno()).st_size // _INDEX_ENTRY.size)
            count = bisect_right(entries, offset, key=lambda number: read_entry(number)[0])
            return read_entry(count - 1) if count else (base, 0)

    def _read(self, base: int, position: int) -> Iterator[BatchFingerprint]:
        """Yield batches until the end of the file or the first bytes that are not a complete batch."""
        try:
            file = (self._directory / file_names.log_file(base)).open("rb", buffering=0)
        except FileNotFoundError:
            return  # deleted by retention, or being replaced by compaction
        with file:
            file_bytes = os.fstat(file.fileno()).st_size
            while len(header := os.pread(file.fileno(), HEADER_BYTES, position)) >= _MIN_LEGACY_BYTES:
                offset, length, legacy_crc, magic = _PREFIX.unpack_from(header)
                size_bytes = LENGTH_END + length
                position += size_bytes
                min_bytes = HEADER_BYTES if magic == MAGIC else _MIN_LEGACY_BYTES
                if not 0 <= magic <= MAGIC or offset < base or position > file_bytes:
                    return
                if min(size_bytes, len(header)) < min_bytes:
                    return
                if magic < MAGIC:
                    yield BatchFingerprint(first_offset=offset, last_offset=offset, crc=legacy_crc)
                    continue
                epoch, crc, attributes, delta, records = _V2.unpack(header)
                if not attributes & DELETE_HORIZON:  # each replica's cleaner sets its own horizon, changing the CRC
                    yield BatchFingerprint(
                        first_offset=offset, last_offset=offset + delta, crc=crc, leader_epoch=epoch, records=records
                    )
