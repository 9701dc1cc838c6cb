"""The fetcher of mirror mode: keeps a local topic for each selected topic of the source, and fetches its partitions."""

import asyncio
import logging
from collections.abc import Collection, Container, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass

from tierd.base.clock import Instant, to_wall_ms
from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.base.ids import NO_ID, PartitionId, Uuid
from tierd.base.retry import GRACE_MS, GracePeriods
from tierd.broker.broker import Broker
from tierd.broker.partitions.manager import Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.config.topic_settings import GIB, MIB
from tierd.kafka_client.source_cluster import (
    ClusterMetadata,
    PartitionMetadata,
    SourceCluster,
    SourcePartition,
    TopicMetadata,
)
from tierd.mirror.fetch_limits import MAX_WAIT_MS, FetchLimits
from tierd.mirror.partition import (
    MirrorArchive,
    MirroredPartition,
    NotFetchable,
    TombstoneWindow,
    create_source_error,
    may_be_routine,
)
from tierd.mirror.partition_task import PartitionTask
from tierd.mirror.resume_check import StartOffsets, list_unknown_transactions
from tierd.mirror.saved_state import AwaitedTopic, PendingRefetch, SavedState
from tierd.mirror.source import Source
from tierd.mirror.topic_identity import TopicIdentities, choose_topic_id, find_earlier_ids, is_deleted
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.status.mirror_progress import RETENTION_SETTINGS, MirrorProgress, SourceRetention
from tierd.tiering.interface.source_rules import judge_end

log = logging.getLogger(__name__)

_MIN_SAVE_S, _MAX_SAVE_S = 5, 60
_SAVED_PARTITIONS_PER_S = 100
_POLL_S = 0.1
_LEADER_WAIT_S = 1
"""How long a refresh waits for the leaders of the partitions that followers serve."""
_RESTART_GRACE_MS = 5000
"""After a restart, a ZooKeeper controller announces the brokers before the topics, so all brokers deny having any."""
_TRANSACTION_WAIT_MS = 5000
"""How long `catch_up` waits for the transactions that are open in the source."""
_UNLISTED = (
    "the source does not list it, and not all brokers confirm its deletion; check that they are reachable, and grant "
    "Read and Describe on the topic"
)
_NO_LEADER = PartitionMetadata(None, None)


class Mirror:
    """Event loop thread only."""

    def __init__(self, broker: Broker, client: SourceCluster, archive: MirrorArchive) -> None:
        self._broker, self._client, self._archive = broker, client, archive
        self._source = Source(broker, client, self._check_cluster)
        self._clock = broker.partitions.clock
        self._state = SavedState(broker.partitions.registry)
        self._starts = StartOffsets(self._state)
        self._awaited = AwaitedTopics(self._state, self._source, archive)
        self._identities = TopicIdentities(self._state, self._source, archive)
        self._listed_at: Instant | None = None
        """See `MirrorProgress.listed_ms`."""
        self.has_listed = asyncio.Event()
        """Set whenever that time advances."""
        self._grace_until_ms = 0
        """The monotonic time before which an absent topic may be due to a restart of the source."""
        self._was_unreachable = True
        """Initially true, because the source may have restarted together with the mirror."""
        self._missing_ms: dict[str, int] = {}
        """The monotonic time since which the source has not listed each local topic."""
        self._partitions: dict[str, dict[int, PartitionTask]] = {}
        self._applied: dict[str, TopicMetadata | None] = {}
        """The metadata of each topic whose local topic needs no change."""
        self._changing: dict[str, asyncio.Task[None]] = {}
        self._topic_errors: dict[str, str] = {}
        self._logged_topic_errors: dict[str, str] = {}
        self._topic_graces = GracePeriods[str](broker.partitions.clock)
        self._leader_queries: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Run until cancelled, and close the client."""
        try:
            async with self._source.tasks as tasks:
                tasks.create_task(self._source.poll(self._apply_metadata))
                tasks.create_task(LocalTail(self._broker, self._source.limits).run())
                while True:
                    partitions = sum(map(len, self._partitions.values()))
                    await asyncio.sleep(min(_MIN_SAVE_S + partitions / _SAVED_PARTITIONS_PER_S, _MAX_SAVE_S))
                    await self._save_evidence()
        finally:
            self._client.close()
            await self._save_evidence()

    def progress(self) -> MirrorProgress:
        source, retired = self._source, self._state.retired
        return MirrorProgress(
            cluster_id=None if source.metadata is None else source.metadata.cluster_id,
            unreachable_since_ms=source.failing_since_ms,
            error=source.error,
            is_refused=source.is_refused,
            is_reconnecting=source.is_reconnecting,
            fetched_bytes=source.limits.fetched_bytes,
            throttled_ms=source.limits.throttled_ms,
            partitions={part: task.progress(is_retiring=part.topic_id in retired) for part, task in self._iter_tasks()},
            source_topics=() if source.metadata is None else tuple(source.metadata.topics),
            topic_errors=dict(self._topic_errors),
            changing_topics=frozenset(filter(self._topic_graces.is_running, self._topic_errors)),
            listed_ms=to_wall_ms(self._listed_at, self._clock),
            metadata_doubt=source.doubt,
        )

    def list_behind(self, since_ms: int) -> frozenset[PartitionId]:
        """Return the partitions that are still fetching what the source had at that wall clock time."""
        fetching = (task.partition for _, task in self._iter_tasks() if task.partition.reason is None)
        behind = (item for item in fetching if item.is_behind)
        return frozenset(
            item.local.id for item in behind if (to_wall_ms(item.complete_at, self._clock) or 0) < since_ms
        )

    def hurry(self) -> AbstractContextManager[None]:
        """See `FetchLimits.hurry`."""
        return self._source.limits.hurry()

    def _iter_tasks(self) -> Iterator[tuple[PartitionId, PartitionTask]]:
        return ((task.partition.local.id, task) for tasks in self._partitions.values() for task in tasks.values())

    async def refresh_metadata(self) -> None:
        """Wait until metadata that is requested after this call is applied. Raise TierdError."""
        for _ in range(2):  # A topic that is being changed skips the first refresh.
            was_changing = bool(self._changing)
            await self._source.refresh()
            if self._changing:
                await asyncio.wait(list(self._changing.values()))
            if not was_changing:
                break

    async def _refresh_until_confirmed(self) -> None:
        """A replaced leader would report too low an end offset. Raise TierdError."""
        await self.refresh_metadata()
        while self._source.listed_at is None:
            if self._source.doubt is not None:
                raise NotFetchable(self._source.doubt)
            await self.refresh_metadata()

    async def read_retention(self, topics: Collection[str]) -> dict[str, SourceRetention]:
        """Return the source's retention limits for the expiry warning, as far as any broker reveals them."""
        failure = None
        for broker_id in () if self._source.metadata is None else self._source.metadata.brokers:
            try:
                configs = await self._client.describe_configs(broker_id, topics, RETENTION_SETTINGS)
            except TierdError as error:
                failure = error
            else:
                return {topic: SourceRetention.parse(config) for topic, config in configs.items()}
        if failure is not None and not self._source.is_reconnecting:
            log.warning("cannot read the source's retention settings: %s", failure)
        return {}

    async def _save_evidence(self) -> None:
        if followed := [task.partition for _, task in self._iter_tasks()]:
            for partition in followed:
                partition.tombstones.advance(to_wall_ms(partition.complete_at, self._clock))
            with suppress(TierdError, OSError):  # Older evidence is still true.
                await self._state.save_evidence(followed, (str(local.id) for local in self._broker.partitions))

    async def _check_cluster(self, metadata: ClusterMetadata) -> bool:
        """See `MirrorArchive.check_cluster`. While it waits for the bucket, remember the topics that are missed."""
        assert metadata.cluster_id is not None
        try:
            return await self._archive.check_cluster(metadata.cluster_id)
        except RemoteUnavailable:
            for name, listed in metadata.topics.items():
                if self._wants(name, listed):
                    local = self._broker.partitions.topic(name)
                    self._awaited.add(name, listed, None if local is None else local.id, metadata.cluster_id)
            await self._state.save()
            raise

    def _get_listed(self, name: str) -> TopicMetadata | None:
        return None if self._source.metadata is None else self._source.metadata.topics.get(name)

    def _handle_local_gaps(self) -> None:
        """Have lost offsets fetched again. Where nothing is fetched, record the loss, so that uploads continue."""
        logs = self._broker.components.mirrored_logs
        for local in self._broker.partitions:
            task = self._partitions.get(local.name.topic, {}).get(local.name.partition)
            needs_refetch = logs.needs_refetch(local, 0 if task is None else task.partition.log_start or 0)
            if not needs_refetch and local.fetched_end <= local.log.log_end:
                continue
            is_stopped = task is not None and task.partition.is_stopped
            if is_stopped or not self._broker.settings.mirror.wants(local.name.topic):
                try:
                    logs.give_up(local)
                except (TierdError, OSError) as error:
                    self._broker.partitions.handle_error(local, error, "cannot record lost offsets")
            elif task is not None and needs_refetch:
                task.interrupt("the disk has lost offsets that the source may still have")

    async def _apply_metadata(self) -> None:
        self._handle_local_gaps()
        source = self._source
        if self._was_unreachable:
            self._grace_until_ms = self._clock.monotonic_ms() + _RESTART_GRACE_MS
        self._was_unreachable = source.error is not None
        if source.error is not None:
            for _, task in self._iter_tasks() if source.is_refused else ():
                task.interrupt(source.error)
            return
        assert source.metadata is not None
        local_ids = {topic.name: topic.id for topic in self._broker.partitions.topics()}
        has_changed = self._starts.note_listing(
            source.metadata, self._is_selected, local_ids, is_new=source.is_first_contact
        )
        for name in dict.fromkeys([*source.metadata.topics, *local_ids, *self._state.refetches, *self._topic_errors]):
            listed = self._get_listed(name)
            if listed is not None and name in local_ids and self._is_selected(name):
                has_changed |= self._awaited.add(name, listed, local_ids[name])
            if name in self._changing:
                continue
            if not self._is_selected(name):
                self._forget(name)
            elif listed is None or listed != self._applied.get(name):
                self._changing[name] = source.tasks.create_task(self._change_topic(name))
        self._advance_listed_at()
        if has_changed:
            with suppress(TierdError, OSError):  # The creation of a topic saves it too, and reports the error.
                await self._state.save()
        with suppress(TierdError, OSError):  # The next refresh tries again.
            await self._awaited.record_deleted(source.metadata)
        await self._query_leader_ends()

    async def _query_leader_ends(self) -> None:
        """Ask the leaders for the end offsets of the partitions that are fetched from a follower.

        No recovery point is later than the last listing, so one query per listing is enough.
        """

        async def query(tasks: list[PartitionTask]) -> None:
            await asyncio.gather(*(task.query_leader_end() for task in tasks))

        if self._leader_queries is not None and not self._leader_queries.done():
            return
        if tasks := [task for _, task in self._iter_tasks() if task.uses_follower]:
            self._leader_queries = self._source.tasks.create_task(query(tasks))
            await asyncio.wait([self._leader_queries], timeout=_LEADER_WAIT_S)

    def _is_selected(self, name: str) -> bool:
        return self._wants(name, self._get_listed(name))

    def _wants(self, name: str, listed: TopicMetadata | None) -> bool:
        return self._broker.settings.mirror.wants(name) and not (listed is not None and listed.is_internal)

    def _advance_listed_at(self) -> None:
        """Accept the last listing once each of its selected partitions has a local log that is being fetched."""
        metadata = self._source.metadata
        assert metadata is not None
        if self._source.listed_at is None:
            return
        applied = self._applied
        if all(applied.get(name) == topic or not self._is_selected(name) for name, topic in metadata.topics.items()):
            self._listed_at = self._source.listed_at
            self.has_listed.set()

    def _forget(self, name: str) -> None:
        for task in self._partitions.pop(name, {}).values():
            task.cancel()
        self._applied.pop(name, None)
        self._clear_topic_error(name)
        self._missing_ms.pop(name, None)

    async def _change_topic(self, name: str) -> None:
        try:
            await self._reconcile_topic(name)
            self._clear_topic_error(name)
        except (TierdError, OSError) as error:
            self._record_topic_error(name, error)
        finally:
            del self._changing[name]
        if not self._changing:
            self._advance_listed_at()

    def _record_topic_error(self, name: str, error: Exception) -> None:
        self._topic_errors[name] = str(error)
        if may_be_routine(error):
            self._topic_graces.start(name)
        else:
            self._topic_graces.reset(name)
        if not self._topic_graces.is_running(name) and str(error) != self._logged_topic_errors.get(name):
            log.warning("cannot mirror the topic: %s", error, extra={"topic": name})
            self._logged_topic_errors[name] = str(error)

    def _clear_topic_error(self, name: str) -> None:
        self._topic_errors.pop(name, None)
        self._logged_topic_errors.pop(name, None)
        self._topic_graces.reset(name)

    async def _reconcile_topic(self, name: str) -> None:
        local, listed, retired = self._broker.partitions.topic(name), self._get_listed(name), self._state.retired
        self._applied.pop(name, None)
        if local is not None:
            earlier = await self._find_earlier_ids(local, listed)
            self._track_partitions(local, None if earlier is None else listed)
            if earlier is None:
                self._missing_ms.setdefault(name, self._clock.monotonic_ms())
            else:
                self._missing_ms.pop(name, None)
            retired.update(earlier or ())  # A disaster recovery has forgotten them.
            if local.id in retired or (earlier is None and await self._is_deleted(name, local.id, listed)):
                await self._retire(local)
                local, listed = None, self._get_listed(name)
            elif earlier is None:
                raise NotFetchable(_UNLISTED)
        elif name in self._partitions:
            raise NotFetchable("its previous history could not be removed from the disk; restart tierd to try again")
        if local is None and name in self._state.refetches:
            await self._abandon_refetch_if_deleted(name, listed)
        if listed is not None:
            await self._create_partitions(name, local, listed)

    async def _is_deleted(self, name: str, local_id: Uuid, listed: TopicMetadata | None) -> bool:
        grace_ms = self._grace_until_ms - self._clock.monotonic_ms()
        if listed is None and grace_ms > 0:
            await asyncio.sleep(grace_ms / 1000)
        return await self._identities.is_deleted(name, local_id, listed)

    async def _find_earlier_ids(self, local: Topic, listed: TopicMetadata | None) -> list[Uuid] | None:
        """See `TopicIdentities.find_earlier_ids`. The history may first adopt the listed id."""
        earlier = self._identities.find_earlier_ids(local.id, listed)
        if earlier is not None or listed is None or listed.error or local.id in self._state.retired:
            return earlier
        self._track_partitions(local, None)
        await self._identities.adopt_if_continued(local.id, listed, list(self._partitions[local.name].values()))
        return self._identities.find_earlier_ids(local.id, listed)

    async def _abandon_refetch_if_deleted(self, name: str, listed: TopicMetadata | None) -> None:
        refetch = self._state.refetches[name]
        ended_id = Uuid.parse(refetch.topic_id)
        if self._identities.find_earlier_ids(ended_id, listed) is not None:
            return
        if not await self._is_deleted(name, ended_id, listed):
            raise NotFetchable(_UNLISTED)
        await self._archive.record_unverified(list_abandoned_ends(name, refetch))
        del self._state.refetches[name]
        await self._state.save()

    async def _create_partitions(self, name: str, local: Topic | None, listed: TopicMetadata) -> None:
        """Create the local topic, or the partitions that *local* lacks."""
        retired = self._state.retired
        if listed.error or not listed.partitions:
            raise create_source_error(listed.error)
        if sorted(listed.partitions) != list(range(len(listed.partitions))):
            raise NotFetchable("the source's metadata lacks some of its partitions")
        was_deleted = local is None and listed.topic_id in retired and name not in self._state.refetches
        if was_deleted and not self._source.is_confirmed:
            raise NotFetchable(
                "it was deleted, and the broker that still lists it may be unable to reach the controller"
            )
        topic_id = self._choose_history_id(name, listed) if local is None else local.id
        is_newly_listed = self._identities.note(topic_id, listed.topic_id)
        count = max(len(listed.partitions), 0 if local is None else local.row.partitions)
        if local is None:
            self._starts.plan_topic(name, listed.topic_id, topic_id, count)
            await self._state.save()
        if local is None or count > local.row.partitions or not local.is_complete:
            local = await self._broker.components.mirrored_logs.ensure_topic(name, topic_id, count)
            self._track_partitions(local, listed)
        if local.id not in retired:
            self._applied[name] = listed
            was_awaited = self._awaited.remove(listed.topic_id)
            if self._state.refetches.pop(name, None) is not None or was_awaited or is_newly_listed:
                await self._state.save()

    def _choose_history_id(self, name: str, listed: TopicMetadata) -> Uuid:
        """Readers recognize a refetched history by its successor's id, so that also follows an assigned one."""
        refetch = self._state.refetches.get(name)
        first_id = listed.topic_id if refetch is None or listed.topic_id == NO_ID else Uuid.parse(refetch.topic_id)
        return choose_topic_id(name, first_id, self._state.retired, self._clock.now_ms())

    def _track_partitions(self, local: Topic, listed: TopicMetadata | None) -> None:
        """Give each partition a task and its metadata. Without *listed*, the known leaders stay."""
        tasks = self._partitions.setdefault(local.name, {})
        # As the default, NO_ID would let an unlisted history pass for any later topic of its name.
        known_id = self._state.source_ids.get(local.id, local.id)
        for number, part in local.partitions.items():
            key = SourcePartition(local.name, known_id if listed is None else listed.topic_id, number)
            metadata = _NO_LEADER if listed is None else listed.partitions.get(number, _NO_LEADER)
            if number not in tasks:
                first_offset = self._starts.find_first_offset(local.id, number)
                tombstones = TombstoneWindow(local.row.created_ms)
                partition = MirroredPartition(part, key, metadata, first_offset=first_offset, tombstones=tombstones)
                is_first_history = key.topic_id == local.id
                partition.unlisted_ms = to_wall_ms(self._listed_at, self._clock) if is_first_history else None
                self._state.load_evidence(partition)
                tasks[number] = PartitionTask(partition, self._broker, self._source, self._state, self._archive)
                if local.id not in self._state.retired:
                    tasks[number].start()
            elif listed is not None:
                tasks[number].update(key, metadata, self._listed_at)

    async def _end_history(self, local: Topic) -> None:
        self._state.retired.add(local.id)
        self._applied.pop(local.name, None)
        for task in self._partitions.get(local.name, {}).values():
            task.cancel()
            self._state.stopped.pop(str(task.partition.local.id), None)
            self._state.truncated_at.pop(str(task.partition.local.id), None)
        await self._state.save()

    async def _retire(self, local: Topic) -> None:
        """Wait until the topic is uploaded, and remove it locally."""
        logs = self._broker.components.mirrored_logs
        is_deleted_in_source = local.id not in self._state.retired
        now_ms = self._clock.now_ms()
        unverified = []
        for task in self._partitions[local.name].values():
            task.cancel()
            unverified += list_unknown_transactions(task.partition, logs)
            if is_deleted_in_source:
                unverified += record_unfetched(task, logs, self._missing_ms[local.name], now_ms)
        if unverified:
            await self._archive.record_unverified(unverified)
        if is_deleted_in_source and (source_id := self._state.source_ids.pop(local.id, NO_ID)) != NO_ID:
            self._state.retired.add(source_id)  # a stale broker may still list it
        await self._end_history(local)
        await logs.retire(local)
        self._starts.forget(local.name, local.id)
        self._forget(local.name)

    def find_source_id(self, topic_id: Uuid) -> Uuid | None:
        """Return the id that a fetched topic has in the source, if the source has topic ids."""
        source_id = self._state.source_ids.get(topic_id, topic_id)
        return None if source_id == NO_ID else source_id

    async def refetch(self, name: str, *, dry_run: bool, unverified: Container[PartitionId] = ()) -> dict[str, object]:
        """End the history of a topic that is stopped or incomplete, so that a new one starts. Raise TierdError.

        *unverified* has the partitions with an unverified range. A compacted topic needs no such reason, because only
        `tierd verify --source` may have found that its tombstones were missed.
        """
        local = self._broker.partitions.topic(name)
        if local is None or self._get_listed(name) is None or name not in self._partitions:
            raise UsageError(f"the mirror does not fetch a topic named {name}; `tierd status` lists the topics")
        if local.id in self._state.retired:
            raise UsageError(f"the history of topic {name} has ended already; a new one starts once it is uploaded")
        tasks = [task for _, task in sorted(self._partitions[name].items())]
        rows = [task.progress(is_retiring=False) for task in tasks]
        is_incomplete = any(task.has_refetchable_loss() or task.partition.local.id in unverified for task in tasks)
        is_stopped = any(row.reason or row.unmarked_offset is not None for row in rows)
        if not is_incomplete and not is_stopped and not await tasks[0].may_be_compacted():
            raise UsageError(
                f"topic {name} is not compacted, and no partition is stopped, unverified, or lacks offsets that the "
                "source still has, so there is nothing to resolve; if `tierd verify` has found missing segments, run "
                "`tierd verify --heal` first"
            )
        starts = await asyncio.gather(*(task.find_refetch_start() for task in tasks))
        if not dry_run and local.id not in self._state.retired:
            missing_offsets = [task.find_missing_offset() for task in tasks]
            self._state.refetches[name] = PendingRefetch(str(local.id), starts, missing_offsets)
            await self._end_history(local)
            await self._apply_metadata()
        partitions = [
            {
                "partition": row.name.partition,
                "state": str(row.state),
                "log_start": task.partition.local.log.log_start,
                "position": task.partition.position,
                "new_start": start,
            }
            for task, row, start in zip(tasks, rows, starts, strict=True)
        ]
        return {"topic": name, "topic_id": str(local.id), "dry_run": dry_run, "partitions": partitions}

    async def catch_up(self) -> dict[PartitionId, str]:
        """Wait until the partitions have the source's current high watermarks, and return those that cannot, with the
        reasons. Raise TierdError if the source is unreachable."""
        await self._refresh_until_confirmed()
        clock = self._broker.partitions.clock
        deadline_ms = clock.monotonic_ms() + _TRANSACTION_WAIT_MS
        waiting = dict(self._iter_tasks())
        failures = {part: task.count_failures() for part, task in waiting.items()}
        ends: dict[PartitionId, int | None] = {}
        failed: dict[PartitionId, str] = {}
        while True:
            unknown = [part for part in waiting if ends.get(part) is None]
            queries = (waiting[part].query_high_watermark() for part in unknown)
            ends.update(zip(unknown, await asyncio.gather(*queries), strict=True))
            is_late = clock.monotonic_ms() > deadline_ms
            for part, task in list(waiting.items()):
                if (end := ends[part]) is None or not task.has_fetched(end):
                    reason = task.find_lasting_failure(failures[part]) or (is_late and task.find_open_transaction())
                    if not reason:
                        continue
                    failed[part] = reason
                del waiting[part]
            if not waiting:
                await self._save_evidence()  # an upload and an eviction may follow at once
                return failed
            await asyncio.sleep(_POLL_S)


# --- Remembers the topics that the source has listed, but that have no local log yet. Event loop thread only.
# A re-created topic waits until its predecessor is uploaded, and a mirror's first topics wait until the bucket has
# accepted their cluster. If the source deletes such a topic first, it has an unknown end.
@dataclass(frozen=True, slots=True)
class AwaitedTopics:
    """The topics that the source has listed, but that have no local log yet.

    After `add` or `remove` has returned True, the caller must save *state*.
    """

    state: SavedState
    source: Source
    archive: MirrorArchive

    def add(self, name: str, listed: TopicMetadata, local_id: Uuid | None, cluster_id: str | None = None) -> bool:
        """Note *listed* unless it is the local topic of its name. Return whether that is new."""
        is_unknown = not listed.error and listed.topic_id != NO_ID and listed.topic_id not in self.state.retired
        if not is_unknown or (local_id is not None and self._is_history_of(local_id, listed.topic_id)):
            return False
        awaited = AwaitedTopic(name, len(listed.partitions), cluster_id)
        is_new = self.state.awaited.get(str(listed.topic_id)) != awaited
        self.state.awaited[str(listed.topic_id)] = awaited
        return is_new

    def _is_history_of(self, local_id: Uuid, source_id: Uuid) -> bool:
        return find_earlier_ids(local_id, source_id, self.state.source_ids.get(local_id)) is not None

    def remove(self, source_id: Uuid) -> bool:
        """Call it when the topic has its logs. Return whether it was awaited."""
        return self.state.awaited.pop(str(source_id), None) is not None

    async def record_deleted(self, metadata: ClusterMetadata) -> None:
        """Record the awaited topics whose deletion all brokers confirm. Raise TierdError or OSError."""
        for key, awaited in list(self.state.awaited.items()):
            name, topic_id = awaited.name, Uuid.parse(key)
            if awaited.cluster_id not in (None, metadata.cluster_id):  # the bootstrap servers were wrong
                self.remove(topic_id)
                continue
            if name in metadata.topics and metadata.topics[name].topic_id == topic_id:
                continue
            if not is_deleted(topic_id, await self.source.describe_on_each_broker(name)):
                continue
            parts = (PartitionId(topic_id, number) for number in range(awaited.partitions))
            ends = [UnverifiedOffsets(name, part, 0, None, UnverifiedReason.UNKNOWN_END) for part in parts]
            await self.archive.record_unverified(ends)
            self.remove(topic_id)
            await self.state.save()


# --- Keeps a mirror's disk usage low when the source delivers faster than the bucket accepts. Event loop thread only.
# The *local tail* is the part of the logs that is not uploaded yet, and so cannot be evicted. Limiting it must not lose
# records that the source deletes meanwhile. So fetching pauses only while uploads make progress, and continues if they
# stall or this check fails. It has no part in the rule of continuity.py, whose "tail" is a single batch header.
#
# This limit does not depend on the free space. `broker/maintenance/space_keeper.py` has the rule for a low disk.
MAX_BACKLOG_BYTES = GIB
STALLED_MS = 60_000
"""Without an upload for this long, fetching continues, because the source may delete what the disk could hold."""
_INTERVAL_S = 1.0
_SCAN_BYTES = 16 * MIB
"""The partitions are scanned after this much was fetched, so that an idle mirror does no work."""


@dataclass(slots=True)
class LocalTail:
    """Pauses fetching while too much waits for its upload."""

    broker: Broker
    limits: FetchLimits
    _scanned_bytes: int = 0
    """`limits.fetched_bytes` at the last scan."""
    _uploaded_offsets: int = 0
    """The sum of the partitions' uploaded end offsets, which changes with every upload."""
    _progress_ms: int = 0
    """When a segment was last uploaded, or the backlog was last within its limit."""

    async def run(self) -> None:
        self._progress_ms = self.broker.partitions.clock.monotonic_ms()
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                self.check()
            except (TierdError, OSError) as error:
                log.debug("cannot limit the local tail: %s", error)
                self.limits.is_allowed.set()

    def check(self) -> None:
        has_fetched_enough = self.limits.fetched_bytes - self._scanned_bytes >= _SCAN_BYTES
        is_paused = not self.limits.is_allowed.is_set()
        if has_fetched_enough or is_paused:
            self._scanned_bytes = self.limits.fetched_bytes
            self._pause_or_resume_fetching()

    def _pause_or_resume_fetching(self) -> None:
        partitions = [partition for partition in self.broker.partitions if partition.tiered and not partition.offline]
        now_ms = self.broker.partitions.clock.monotonic_ms()
        is_over_limit = sum(map(_measure_backlog, partitions)) > MAX_BACKLOG_BYTES
        uploaded_offsets = sum(partition.copied_to or 0 for partition in partitions)
        has_uploaded_since = uploaded_offsets != self._uploaded_offsets
        if has_uploaded_since or not is_over_limit:
            self._uploaded_offsets = uploaded_offsets
            self._progress_ms = now_ms
        have_uploads_stalled = now_ms - self._progress_ms >= STALLED_MS
        if is_over_limit and not have_uploads_stalled:
            self.limits.is_allowed.clear()
        else:
            self.limits.is_allowed.set()


def _measure_backlog(partition: Partition) -> int:
    """Return the size of the closed segments that wait for nothing but the bucket."""
    local_log = partition.log
    if local_log.settings.remote_log_copy_disable or local_log.settings.tierd_copy_lag_ms:
        return 0
    uploaded_to = partition.copied_to or 0
    waiting = (segment for segment in local_log.closed() if uploaded_to < segment.next_base <= local_log.last_stable)
    return sum(segment.size_bytes for segment in waiting)


# --- Accounts for the last offsets of a partition whose topic the source has deleted.
_MAX_SILENCE_MS = MAX_WAIT_MS + 400
"""A longer time between two responses means that no request was waiting for records during some of it."""
_LISTING_DELAYS_MS: dict[int, int] = {
    ErrorCode.UNKNOWN_TOPIC_ID: 10_000,
    ErrorCode.INCONSISTENT_TOPIC_ID: 10_000,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: 10_000,
    ErrorCode.NOT_LEADER_OR_FOLLOWER: 2_000,
}
"""The errors that a deletion causes, and how soon the metadata must confirm it. An election causes the last one too."""
_QUIET_MS = 200
"""A producer that was active this shortly before a deletion may have written between the last two requests."""


def record_unfetched(task: PartitionTask, logs: MirroredLogs, missing_ms: int, now_ms: int) -> list[UnverifiedOffsets]:
    """Record the offsets that the source is known to have had as a gap, and return those that it may have had.

    Fetching must have ended. *missing_ms* is the monotonic time at which the source first omitted the topic.
    *now_ms* is the wall clock time.
    """
    partition = task.partition
    cluster = task.source.metadata
    has_live_leader = cluster is not None and partition.metadata.leader in cluster.brokers
    reported_end = max(partition.last_stable or 0, partition.high_watermark or 0)
    # Records that follow an open transaction do not end a waiting request, so the reported end may be outdated.
    had_all_records = not partition.is_behind and partition.position >= reported_end
    was_idle = had_all_records and not partition.is_stopped and not partition.has_unknown_end
    verdict = judge_end(
        archived_to=partition.position,
        seen_to=0 if _was_being_added(partition, now_ms) else reported_end,
        is_confirmed=has_live_leader and was_idle and _was_followed_until(partition, missing_ms),
    )
    unverified = _list_compacted_end(partition)
    partition.has_unknown_end = verdict.unverified_from is not None
    if verdict.gap is not None:
        first, stop = partition.start if partition.first_offset is None else partition.first_offset, verdict.gap[1]
        logs.append(partition.local, memoryview(b""), (), fetch_offset=stop, high_watermark=stop, first_offset=first)
    if verdict.unverified_from is not None:
        # After a truncation in the source, the history lacks its records from an earlier offset on.
        unverified.append(partition.unverified(task.find_missing_offset(), None, UnverifiedReason.UNKNOWN_END))
    return unverified


def list_abandoned_ends(name: str, refetch: PendingRefetch) -> list[UnverifiedOffsets]:
    """Return what a topic may have had that the source deleted before it was fetched again."""
    topic_id = Uuid.parse(refetch.topic_id)
    return [
        UnverifiedOffsets(name, PartitionId(topic_id, number), start, None, UnverifiedReason.UNKNOWN_END)
        for number, start in enumerate(refetch.missing_offsets)
    ]


def _list_compacted_end(partition: MirroredPartition) -> list[UnverifiedOffsets]:
    """Return the doubtful offsets that the leader's log ended with, whose records another replica may have had."""
    log_end = partition.local.log.log_end
    stop = 0 if partition.doubtful is None else min(partition.doubtful.stop, partition.empty_to)
    return [partition.unverified(log_end, stop, UnverifiedReason.CONTINUITY)] if log_end < stop else []


def _was_being_added(partition: MirroredPartition, now_ms: int) -> bool:
    """Return whether a new partition was deleted before its first fetch.

    The mirror was not behind then. All its offsets are unverified, as if it had been deleted before it was found.
    """
    is_new = partition.unlisted_ms is not None and now_ms - partition.unlisted_ms < GRACE_MS
    return is_new and partition.seen_ms is None


def _was_followed_until(partition: MirroredPartition, missing_ms: int) -> bool:
    """Return whether the partition was quiet, and had a Fetch request waiting until the deletion ended its session."""
    if partition.seen_ms is None or partition.interrupted_ms is None:
        return False
    was_active = partition.appended_ms is not None and partition.interrupted_ms - partition.appended_ms < _QUIET_MS
    was_waiting = partition.interrupted_ms - partition.seen_ms <= _MAX_SILENCE_MS
    throttled_ms = partition.throttled_ms  # Kafka empties such a response, even if there are records
    was_throttled = throttled_ms is not None and partition.interrupted_ms - throttled_ms <= _MAX_SILENCE_MS
    max_delay_ms = _LISTING_DELAYS_MS.get(partition.interruption_code, 0)
    was_ended_by_deletion = missing_ms - partition.interrupted_ms <= max_delay_ms
    return was_waiting and was_ended_by_deletion and not was_active and not was_throttled
