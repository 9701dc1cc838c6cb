"""Archives the Kafka cluster's groups, topic settings, ACLs and quotas (remote/LAYOUT.md, "Kafka snapshots").

It runs independently of the uploads, so neither waits for the other. Event loop thread only.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, Protocol

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.retry import GracePeriod
from tierd.base.text import printable
from tierd.config.source_cluster import describe_unmatched
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.kafka_client.client_properties import has_login
from tierd.kafka_client.cluster_requests import AccessResponses
from tierd.remote.errors import PreconditionFailed
from tierd.remote.format.failures import BUCKET_ERRORS, Operation
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupInventory,
    KafkaGroupFile,
    encode_kafka_groups,
    parse_kafka_groups,
)
from tierd.remote.format.kafka_snapshots import (
    KafkaAccessFile,
    KafkaTopicFile,
    KafkaTopicSettings,
    ReadState,
    encode_kafka_access,
    encode_kafka_topics,
    parse_kafka_access,
    parse_kafka_topics,
)
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import TopicHistory, list_topic_ids, read_topic_ids
from tierd.remote.format.wal.sections import SNAPSHOT_INTERVAL_MS
from tierd.remote.object_keys import KafkaSeries
from tierd.tiering.context.source_policies import index_policies, save_policies
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import SKEW_WAIT_MS, CommandOutcome, CommandResult, outcome_of
from tierd.tiering.snapshots.kafka_series import SnapshotSeries
from tierd.tiering.snapshots.metadata_merge import (
    ArchiveIds,
    Observation,
    collect_end_offsets,
    describe_unread_access,
    is_write_due,
    merge_access,
    merge_groups,
    merge_inventory,
    merge_topics,
)
from tierd.tiering.snapshots.metadata_reader import MetadataReader, Poll, PollSchedule

log = logging.getLogger(__name__)

_RETRY_MS = 5_000
_BRIEF_RETRY_MS = 15_000
"""Longer, because the poll after a failure opens new connections."""
_COPY_ATTEMPTS = 5
_COPY_PAUSE_S = 0.2
_OPTIONAL_WAIT_MS = 60_000
"""How long `copy --wait` waits for a state that it does not require. Each batch of groups can time out."""
_SNAPSHOT_WAIT_MS = 5_000
_SUBJECT = "Kafka's group offsets and topic settings"


class ArchivedCluster(Protocol):
    """What a mode knows about the cluster that it archives."""

    @property
    def cluster_id(self) -> str | None: ...

    def describe_ids(self, histories: Mapping[str, Sequence[TopicHistory]]) -> ArchiveIds:
        """Return what is known about the ids under which topics are archived.

        *histories* are those of the topic id files, by topic name.
        """

    async def topics_archived(self, topics: Sequence[KafkaTopicSettings]) -> None:
        """Receive the settings that the bucket has after a poll."""


@dataclass(frozen=True, slots=True)
class _ClusterState:
    topics: tuple[KafkaTopicSettings, ...]
    groups: KafkaGroupFile


class MetadataArchiver:
    """Polls Kafka every `remote.groups.interval.ms`, unless another instance does, and writes what has changed."""

    def __init__(self, context: TiererContext, reader: MetadataReader, cluster: ArchivedCluster) -> None:
        self._context = context
        self._reader = reader
        self._cluster = cluster
        context.policies.read = reader.read_policies
        bucket, catalog = context.bucket, context.catalog
        self._groups = SnapshotSeries(
            bucket, catalog, KafkaSeries.GROUPS, parse_kafka_groups, encode_kafka_groups, context.clock_guard
        )
        self._topics = SnapshotSeries(
            bucket, catalog, KafkaSeries.TOPICS, parse_kafka_topics, encode_kafka_topics, context.clock_guard
        )
        self._access = SnapshotSeries(
            bucket, catalog, KafkaSeries.ACCESS, parse_kafka_access, encode_kafka_access, context.clock_guard
        )
        self._histories: dict[str, tuple[str, Sequence[TopicHistory] | None]] = {}
        """The ETag and content of each topic id file. The content of a corrupt one is None."""
        self._schedule = PollSchedule()
        self._is_started = False
        self.lock = asyncio.Lock()
        """Held from loading a series to writing its next file."""
        self.recent = RecentSnapshots()
        self._polled: _ClusterState | None = None
        """The result of the last poll."""
        self._has_unstored_change = False
        self._denied: Sequence[str] = ()
        self._failed: Sequence[str] = ()
        self._unlisted: Sequence[str] = ()
        self._failing = GracePeriod(context.clock)
        self._reported: Sequence[str] = ()
        """The warnings of the last poll, except those that a broker's restart may still explain."""
        self._unread_access: Sequence[str] = ()
        self._access_failing = GracePeriod(context.clock)
        self._reported_access: Sequence[str] = ()
        self._unmatched: Sequence[str] = ()
        self._log_throttle = FailureLogThrottle()

    def notes(self) -> list[str]:
        """Return the warnings of the last poll, and the topic patterns that matched nothing in it."""
        return [*self._reported, *self._reported_access, *self._unmatched]

    def _list_warnings(self) -> list[str]:
        return [*self._denied, *self._unlisted, *self._failed]

    def change_client_properties(self, properties: Mapping[str, str]) -> None:
        self._reader.change_properties(properties)

    def close(self) -> None:
        self._reader.close()

    async def run(self) -> None:
        """Run until cancelled. Start this once the bucket has been scanned."""
        clock, self._is_started = self._context.clock, True
        while True:
            started_ms, interval_ms = clock.monotonic_ms(), self._context.options.remote.groups_interval_ms
            if not self._context.held or not await self.step():
                interval_ms = min(interval_ms, _RETRY_MS)
            elapsed_ms = clock.monotonic_ms() - started_ms
            await asyncio.sleep(max(interval_ms - elapsed_ms, interval_ms / 2) / 1000)

    async def step(self) -> bool:
        """Do the work of one interval. Return False if it failed. No error is raised, because that would stop the
        tierer, and with it the archiving of records."""
        try:
            async with self.lock:
                is_due = self._schedule.is_due(other_has_written=await self._context.blocking(self._groups.poll))
                must_recheck = self._failing.is_started or self._access_failing.is_started
                if is_due or must_recheck:
                    await self._archive_retrying(is_thorough=False)
        except PreconditionFailed:
            pass  # another instance has just written, and the next interval shows whether it continues
        except ClusterUnavailable:
            return False
        except Exception as error:  # noqa: BLE001 - logged and reported
            self._record_failure(error)
            return False
        self._context.failures.succeeded(Operation.KAFKA_METADATA)
        self._log_throttle.well(Operation.KAFKA_METADATA)
        return True

    async def run_between_snapshots(self) -> None:
        """Keep `recent` current for a mirror's WAL, until cancelled. The regular polls report lasting failures."""
        clock = self._context.clock
        while True:
            started_ms = clock.monotonic_ms()
            try:
                interval_ms = await self._poll_briefly()
            except Exception as error:  # noqa: BLE001 - it must not stop the archiving of records
                log.debug("cannot read %s for the WAL: %r", _SUBJECT, error)
                interval_ms = _BRIEF_RETRY_MS
            elapsed_ms = clock.monotonic_ms() - started_ms
            await asyncio.sleep(max(interval_ms - elapsed_ms, interval_ms / 2) / 1000)

    async def _poll_briefly(self) -> int:
        """Return the time until the next call. The bucket is accessed only if the topics have changed."""
        async with self.lock:
            if (old := self._polled) is None or not self._context.held:
                return SNAPSHOT_INTERVAL_MS
            poll = await self._read(old, is_brief=True)
            new = await self._merge(old, poll.seen)
            if new.topics != old.topics:
                await self._archive(is_thorough=False)
            elif await self._reader.run_in_thread(partial(_differ, new.groups, old.groups)):
                raw = await self._reader.run_in_thread(partial(encode_kafka_groups, new.groups))
                self.recent.add(EncodedSnapshot(poll.seen.now_ms, raw))
                self._polled = new
                self._has_unstored_change = True
        return max(choose_snapshot_interval_ms(new.groups), _BRIEF_RETRY_MS if poll.failed else 0)

    async def begin_copy(self, timeout_ms: int | None) -> None:
        """Let a recovery from the coming uploads of `tierd copy --wait --roll` reach this moment, also under traffic.

        Its cut does not return beyond this snapshot, but drops the commits just before a recovery point.
        """
        wait_ms = _SNAPSHOT_WAIT_MS if timeout_ms is None else min(timeout_ms // 4 + 1, _SNAPSHOT_WAIT_MS)
        await self.complete_copy(CommandResult(outcome=CommandOutcome.DONE), wait_ms, required=False)
        await asyncio.sleep(SKEW_WAIT_MS / 1000)

    async def complete_copy(self, result: CommandResult, timeout_ms: int | None, *, required: bool) -> CommandResult:
        """Archive the current state for `tierd copy --wait`, and add any problem to its *result*.

        Only a bucket error changes the outcome, unless the state is *required*. A missing permission is always just a
        warning, because waiting does not resolve it.
        """
        if result.outcome not in (CommandOutcome.DONE, CommandOutcome.PINNED):
            return result
        if not required:
            timeout_ms = min(timeout_ms or _OPTIONAL_WAIT_MS, _OPTIONAL_WAIT_MS)
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                await self._archive_now()
        except TimeoutError:
            outcome, problem = CommandOutcome.TIMEOUT, f"{_SUBJECT} are not in the bucket yet"
        except (ClusterUnavailable, PreconditionFailed) as error:
            outcome, problem = CommandOutcome.PINNED, f"{_SUBJECT} are not up to date: {printable(str(error))}"
        except BUCKET_ERRORS as error:
            self._record_failure(error)
            outcome, problem = outcome_of(error), f"{_SUBJECT} are not in the bucket: {printable(str(error))}"
            required = True
        except Exception as error:  # noqa: BLE001 - logged and reported
            self._record_failure(error)
            outcome, problem = CommandOutcome.FAILED, f"{_SUBJECT} are not up to date: {printable(repr(error))}"
        else:
            self._context.failures.succeeded(Operation.KAFKA_METADATA)
            outcome = CommandOutcome.PINNED if self._failed else result.outcome
            problem = "; ".join([*self._list_warnings(), *self._unread_access])
        detail = "; ".join(filter(None, (result.detail, problem)))
        return replace(result, outcome=outcome if required else result.outcome, detail=detail)

    async def _archive_now(self) -> None:
        """Poll again after losing a race, because the winner may have read Kafka before this call."""
        while self._context.held and not self._is_started:
            await asyncio.sleep(_COPY_PAUSE_S)
        if not self._context.held:
            raise RemoteUnavailable(self._context.claim.detail)
        async with self.lock:
            for attempt in range(1, _COPY_ATTEMPTS + 1):
                try:
                    return await self._archive_retrying(is_thorough=True)
                except PreconditionFailed:
                    if attempt == _COPY_ATTEMPTS:
                        raise
                await asyncio.sleep(_COPY_PAUSE_S * attempt)

    async def _archive_retrying(self, *, is_thorough: bool) -> None:
        """Repeat a poll that is the first to fail in part, as after a broker restart or during a topic's deletion."""
        had_failed = bool(self._failed)
        await self._archive(is_thorough=is_thorough)
        if self._failed and not had_failed:
            await self._archive(is_thorough=is_thorough)
        await self._archive_access(is_thorough=is_thorough)

    async def _archive_access(self, *, is_thorough: bool) -> None:
        """Archive Kafka's ACLs and quotas.

        This comes last, so that no error in it keeps offsets from being archived.
        """
        loaded = await self._context.blocking(partial(self._access.load, reread=is_thorough))
        responses, requested_ms = await self._reader.read_access()
        merge = partial(merge_access, has_login=has_login(self._context.options.client_properties))
        file = await self._reader.run_in_thread(partial(merge, loaded.content, responses, requested_ms))
        self._set_access_warnings(file, responses)
        if loaded.is_damaged or is_write_due(loaded.content, file):
            await self._context.blocking(partial(self._access.write, loaded, file))

    async def _archive(self, *, is_thorough: bool) -> None:
        """Poll once. A copy *is_thorough*: it reads the settings of all topics, and replaces corrupt files."""
        context = self._context
        # Loaded before Kafka is queried: a write then succeeds only if nothing newer has been archived.
        topic_file, group_file = await context.blocking(
            lambda: (self._topics.load(reread=is_thorough), self._groups.load(reread=is_thorough))
        )
        old_topics = () if topic_file.content is None else topic_file.content.topics
        old = _ClusterState(tuple(old_topics), group_file.content or KafkaGroupFile(GroupFile(0, ())))
        try:
            poll = await self._read(old, all_configs=is_thorough)
        except ClusterUnavailable as error:
            self._set_warnings(self._denied, [f"cannot read {_SUBJECT}: {printable(str(error))}"])
            raise
        self._set_warnings(poll.denied, poll.failed, poll.unlisted)
        await self._check_patterns(poll.topic_names)
        await context.blocking(partial(self._refresh_histories, poll.seen.topics))
        new = await self._merge(old, poll.seen)
        topics = new.topics
        if topics != old_topics or topic_file.is_damaged:
            await context.blocking(partial(self._topics.write, topic_file, KafkaTopicFile(poll.seen.now_ms, topics)))
        context.policies.set_archived(topics)
        context.delete_retention.set_archived(topics)
        await asyncio.to_thread(save_policies, context.catalog, index_policies(topics))
        await self._cluster.topics_archived(topics)
        is_changed = group_file.is_damaged or self._has_unstored_change
        is_changed = is_changed or await self._reader.run_in_thread(partial(_differ, new.groups, old.groups))
        if is_changed:
            await context.blocking(partial(self._groups.write, group_file, replace(new.groups, by_copy=is_thorough)))
        self._polled = new
        self._has_unstored_change = False
        is_lowest = context.options.node_id <= min(poll.brokers, default=context.options.node_id)
        self._schedule.record_poll(has_written=is_changed, is_lowest_broker=is_lowest)

    async def _read(self, old: _ClusterState, *, all_configs: bool = False, is_brief: bool = False) -> Poll:
        groups, inventory = old.groups.offsets.groups, old.groups.inventory or GroupInventory()
        is_mirror = self._context.options.mirror is not None
        replaced = list_replaced(old.topics, self._cluster.describe_ids({})) if is_mirror else ()
        return await self._reader.read(
            self._cluster.cluster_id,
            old.topics,
            groups,
            inventory,
            all_configs=all_configs,
            is_brief=is_brief,
            replaced=replaced,
        )

    async def _merge(self, old: _ClusterState, seen: Observation) -> _ClusterState:
        histories = {name: found for name, (_, found) in self._histories.items() if found is not None}
        unknown = self._histories.keys() - histories.keys()  # the pipeline reports a corrupt topic id file
        seen = replace(seen, topics={name: topic for name, topic in seen.topics.items() if name not in unknown})
        ids = self._cluster.describe_ids(histories)
        if self._context.options.mirror is not None:
            seen = align_with_fetcher(seen, old.topics, ids)
        topics = await self._reader.run_in_thread(partial(merge_topics, old.topics, seen, ids))
        groups = await self._reader.run_in_thread(partial(merge_groups, old.groups.offsets.groups, seen, topics, ids))
        file = KafkaGroupFile(
            GroupFile(seen.now_ms, groups, requested_ms=seen.groups_requested_ms),
            end_offsets=await self._reader.run_in_thread(partial(collect_end_offsets, seen, topics)),
            ends_requested_ms=seen.ends_requested_ms,
            inventory=merge_inventory(old.groups.inventory or GroupInventory(), seen, topics, ids),
        )
        return _ClusterState(topics, file)

    async def _check_patterns(self, topics: Collection[str]) -> None:
        options = self._context.options
        if (source := options.mirror or options.watch) is None:
            return
        table = "watch" if options.mirror is None else "mirror"
        describe = partial(describe_unmatched, table, source.include, source.exclude, topics)
        notes = [printable(note) for note in await self._reader.run_in_thread(describe)]
        _log_new_notes(notes, self._unmatched)
        self._unmatched = notes

    def _refresh_histories(self, topics: Collection[str]) -> None:
        """Read the topic id files that have changed. Blocking."""
        bucket = self._context.bucket

        def read(topic: str) -> tuple[str, Sequence[TopicHistory] | None]:
            try:
                return etags[topic], read_topic_ids(bucket.store, bucket.keys, topic)[0].histories
            except CorruptFile:
                return "", None

        etags = {name: etag for name, etag in list_topic_ids(bucket.store, bucket.keys).items() if name in topics}
        current = {name: cached for name, cached in self._histories.items() if cached[0] == etags.get(name)}
        changed = [name for name in etags if name not in current]
        with bucket.transfers.group() as group:
            self._histories = current | dict(zip(changed, group.imap(read, changed), strict=True))

    def _set_warnings(self, denied: Sequence[str], failed: Sequence[str], unlisted: Sequence[str] = ()) -> None:
        self._denied, self._failed, self._unlisted = denied, failed, unlisted
        self._failing.update(holds=bool(failed or unlisted))
        reported = self._list_warnings() if self._failing.is_over else denied
        for resolved in set(self._reported).difference(reported):
            self._log_throttle.well(resolved)
        self._reported = reported
        for warning in reported:
            if (times := self._log_throttle.failed(warning)) is not None:
                log.warning("%s", warning, extra={"times": times})

    def _set_access_warnings(self, file: KafkaAccessFile, responses: AccessResponses) -> None:
        self._unread_access = list(describe_unread_access(file, responses, self._reader.section))
        self._access_failing.update(holds=any(table.state is ReadState.FAILED for table in file.tables.values()))
        if not self._access_failing.is_running:
            _log_new_notes(self._unread_access, self._reported_access)
            self._reported_access = self._unread_access

    def _record_failure(self, error: Exception) -> None:
        if (times := self._log_throttle.failed(Operation.KAFKA_METADATA)) is not None:
            trace = None if isinstance(error, BUCKET_ERRORS) else error
            log.warning("cannot upload %s: %s", _SUBJECT, error, extra={"times": times}, exc_info=trace)
        self._context.failures.failed(Operation.KAFKA_METADATA, error)


def _log_new_notes(notes: Iterable[str], earlier: Collection[str]) -> None:
    for note in notes:
        if note not in earlier:
            log.warning("%s", note)


def _differ(new: KafkaGroupFile, old: KafkaGroupFile) -> bool:
    """Compare offset by offset, because a large group is split into several elements when it is read."""
    if new.end_offsets != (old.end_offsets or {}) or new.inventory != (old.inventory or GroupInventory()):
        return True
    rows = [[(group.group, entry) for group in file.offsets.groups for entry in group.offsets] for file in (new, old)]
    return rows[0] != rows[1]


# --- Keeps a mirror's snapshots in agreement with its fetcher when the id of a topic changes. Pure.
# Only the fetcher can tell a re-created topic from one that an upgrade has given an id, and a recovery reads its
# decision from the snapshot.
def align_with_fetcher(seen: Observation, previous: Iterable[KafkaTopicSettings], ids: ArchiveIds) -> Observation:
    """Omit the topics whose id the fetcher has yet to accept, and add the ids that an older broker has left out."""
    live = {entry.topic: entry for entry in previous if entry.deleted_ms is None and entry.topic_id is not None}
    topics = dict(seen.topics)
    for name, described in seen.topics.items():
        if described is None:
            continue
        history, entry = next(iter(ids.histories.get(name, ())), None), live.get(name)
        if history is not None and entry is not None and entry.topic_id != history.topic_id:
            entry = None
        known_ids = [known.kafka_topic_id for known in (entry, history) if known is not None]
        is_accepted = history is not None and history.kafka_topic_id == described.kafka_id
        if described.kafka_id is None:
            topics[name] = described._replace(kafka_id=next((item for item in known_ids if item is not None), None))
        elif None in known_ids and not is_accepted and described.kafka_id not in known_ids:
            del topics[name]
    return replace(seen, topics=topics)


def list_replaced(previous: Iterable[KafkaTopicSettings], ids: ArchiveIds) -> set[str]:
    """Return the live topics for which the fetcher has seen another id. A listing of the cluster does not show that."""
    return {
        entry.topic
        for entry in previous
        for history in ids.histories.get(entry.topic, ())
        if entry.deleted_ms is None and history.kafka_topic_id not in (None, entry.kafka_topic_id)
    }


# --- The groups snapshots that a mirror takes between those of the bucket's series, for its write-ahead log. No I/O.
_MAX_SNAPSHOTS = 12
_CUT_MARGIN_MS = 6 * SNAPSHOT_INTERVAL_MS
"""A cut may try several snapshots before the recovery point, because it cannot use one from during a commit."""
_POLL_MS_PER_ROW = 2
"""Limits the CPU time and the size of the sections in a large cluster."""


class EncodedSnapshot(NamedTuple):
    taken_ms: int
    raw: bytes


@dataclass(slots=True)
class RecentSnapshots:
    _kept: list[EncodedSnapshot] = field(default_factory=list)

    def add(self, snapshot: EncodedSnapshot) -> None:
        """The oldest stay for a recovery point that is held back, and the newest for a promotion."""
        self._kept = [item for item in self._kept if item.taken_ms < snapshot.taken_ms]  # the clock may have stepped
        self._kept.append(snapshot)
        if len(self._kept) > _MAX_SNAPSHOTS:
            del self._kept[_MAX_SNAPSHOTS // 3]

    def select(self, recovery_point_ms: int) -> list[EncodedSnapshot]:
        """Drop those that no cut at this time needs, and return the others, oldest first."""
        earlier = bisect_right(self._kept, recovery_point_ms - _CUT_MARGIN_MS, key=lambda item: item.taken_ms)
        del self._kept[: max(earlier - 1, 0)]
        return list(self._kept)


def choose_snapshot_interval_ms(last: KafkaGroupFile) -> int:
    offsets = sum(len(group.offsets) for group in last.offsets.groups)
    partitions = sum(map(len, (last.end_offsets or {}).values()))
    return max(SNAPSHOT_INTERVAL_MS, (offsets + partitions) * _POLL_MS_PER_ROW)


# --- The unverified ranges of a deleted topic that only the snapshot of Kafka's settings shows. No I/O.
def list_missed_ends(
    topics: Iterable[KafkaTopicSettings], is_archived: Callable[[Uuid], bool]
) -> Iterator[UnverifiedOffsets]:
    """Yield a range for each partition of those *topics* that were deleted without having been archived."""
    for topic in topics:
        if topic.deleted_ms is None or topic.topic_id is None or is_archived(topic.topic_id):
            continue
        for number in range(topic.partitions):
            part = PartitionId(topic.topic_id, number)
            yield UnverifiedOffsets(topic.topic, part, 0, None, UnverifiedReason.UNKNOWN_END)
