"""The fetcher of mirror mode: keeps a local topic for each selected topic of the source, and fetches its partitions."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from tierd.base.errors import TierdError, UsageError
from tierd.base.ids import NO_ID, PartitionId
from tierd.broker.broker import Broker
from tierd.broker.partitions.manager import Topic
from tierd.kafka_client.source_cluster import (
    OffsetKind,
    PartitionMetadata,
    SourceCluster,
    SourcePartition,
    TopicMetadata,
)
from tierd.mirror.local_tail import LocalTail
from tierd.mirror.partition import MirroredPartition, NotFetchable, describe_error
from tierd.mirror.partition_task import PartitionTask
from tierd.mirror.saved_state import SavedState
from tierd.mirror.source import Source
from tierd.mirror.topic_plan import choose_topic_id, find_earlier_ids, is_deleted
from tierd.status.mirror_progress import MirrorProgress

log = logging.getLogger(__name__)

_SAVE_TAILS_S = 60
_POLL_S = 0.1
_TRANSACTION_WAIT_MS = 5000
"""How long `catch_up` waits for the transactions that are open in the source."""
_NO_LEADER = PartitionMetadata(None, None)


class Mirror:
    """*check_cluster* is awaited for each new cluster id, and raises a TierdError to refuse that cluster."""

    def __init__(self, broker: Broker, client: SourceCluster, check_cluster: Callable[[str], Awaitable[None]]) -> None:
        self._broker, self._client = broker, client
        self._source = Source(broker, client, check_cluster)
        self._state = SavedState(broker.partitions.registry)
        self._partitions: dict[str, dict[int, PartitionTask]] = {}
        self._applied: dict[str, TopicMetadata | None] = {}
        """The metadata of each topic whose local topic needs no change."""
        self._changing: dict[str, asyncio.Task[None]] = {}
        self._topic_errors: dict[str, str] = {}

    async def run(self) -> None:
        """Run until cancelled, and close the client."""
        try:
            async with self._source.tasks as tasks:
                tasks.create_task(self._source.poll(self._apply_metadata))
                tasks.create_task(LocalTail(self._broker, self._source.limits).run())
                while True:
                    await asyncio.sleep(_SAVE_TAILS_S)
                    await self._save_tails()
        finally:
            self._client.close()
            await self._save_tails()

    def progress(self) -> MirrorProgress:
        source, retired = self._source, self._state.retired
        return MirrorProgress(
            cluster_id=None if source.metadata is None else source.metadata.cluster_id,
            unreachable_since_ms=source.failing_since_ms,
            error=source.error,
            is_refused=source.is_refused,
            fetched_bytes=source.limits.fetched_bytes,
            throttled_ms=source.limits.throttled_ms,
            partitions={part: task.progress(is_retiring=part.topic_id in retired) for part, task in self._iter_tasks()},
            source_topics=() if source.metadata is None else tuple(source.metadata.topics),
            topic_errors=dict(self._topic_errors),
        )

    def _iter_tasks(self) -> Iterator[tuple[PartitionId, PartitionTask]]:
        return ((task.partition.local.id, task) for tasks in self._partitions.values() for task in tasks.values())

    async def _save_tails(self) -> None:
        if tails := {str(part): task.partition.tail for part, task in self._iter_tasks() if task.partition.tail}:
            with suppress(TierdError, OSError):  # They only save reads of the bucket.
                await self._state.save_tails(tails)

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

    def _apply_metadata(self) -> None:
        self._handle_local_gaps()
        source = self._source
        if source.error is not None:
            for _, task in self._iter_tasks() if source.is_refused else ():
                task.interrupt(source.error)
            return
        assert source.metadata is not None
        names = [*source.metadata.topics, *(t.name for t in self._broker.partitions.topics()), *self._topic_errors]
        for name in dict.fromkeys(names):
            listed = self._get_listed(name)
            if name in self._changing:
                continue
            if not self._broker.settings.mirror.wants(name) or (listed is not None and listed.is_internal):
                self._forget(name)
            elif listed is None or listed != self._applied.get(name):
                self._changing[name] = source.tasks.create_task(self._change_topic(name))

    def _forget(self, name: str) -> None:
        for task in self._partitions.pop(name, {}).values():
            task.cancel()
        self._applied.pop(name, None)
        self._topic_errors.pop(name, None)

    async def _change_topic(self, name: str) -> None:
        try:
            await self._reconcile_topic(name)
            self._topic_errors.pop(name, None)
        except (TierdError, OSError) as error:
            if str(error) != self._topic_errors.get(name):
                log.warning("cannot mirror the topic: %s", error, extra={"topic": name})
            self._topic_errors[name] = str(error)
        finally:
            del self._changing[name]

    async def _reconcile_topic(self, name: str) -> None:
        local, listed, retired = self._broker.partitions.topic(name), self._get_listed(name), self._state.retired
        self._applied.pop(name, None)
        if local is not None:
            earlier = None if listed is None or listed.error else find_earlier_ids(local.id, listed.topic_id)
            self._track_partitions(local, None if earlier is None else listed)
            retired.update(earlier or ())  # A disaster recovery has forgotten them.
            if local.id in retired or (
                earlier is None and is_deleted(local.id, await self._source.describe_on_each_broker(name))
            ):
                await self._retire(local)
                local, listed = None, self._get_listed(name)
            elif earlier is None:
                raise NotFetchable("the source does not list it, and not all brokers confirm its deletion; check that "
                                   "they are reachable, and grant Read and Describe on the topic")  # fmt: skip
        elif name in self._partitions:
            raise NotFetchable("its previous history could not be removed from the disk; restart tierd to try again")
        if listed is None:
            return
        if listed.error or not listed.partitions:
            raise NotFetchable(describe_error(listed.error))
        if sorted(listed.partitions) != list(range(len(listed.partitions))):
            raise NotFetchable("the source's metadata lacks some of its partitions")
        now_ms = self._broker.partitions.clock.now_ms()
        topic_id = choose_topic_id(name, listed.topic_id, retired, now_ms) if local is None else local.id
        count = max(len(listed.partitions), 0 if local is None else local.row.partitions)
        if local is None or count > local.row.partitions or not local.is_complete:
            local = await self._broker.components.mirrored_logs.ensure_topic(name, topic_id, count)
            self._track_partitions(local, listed)
        if local.id not in retired:
            self._applied[name] = listed

    def _track_partitions(self, local: Topic, listed: TopicMetadata | None) -> None:
        """Give each partition a task and its metadata. Without *listed*, the known leaders stay."""
        tasks = self._partitions.setdefault(local.name, {})
        first_offsets = dict(enumerate(self._state.first_offsets.get(str(local.id), ())))
        for number, part in local.partitions.items():
            key = SourcePartition(local.name, NO_ID if listed is None else listed.topic_id, number)
            metadata = _NO_LEADER if listed is None else listed.partitions.get(number, _NO_LEADER)
            if number not in tasks:
                tail = self._state.tails.pop(str(part.id), None)
                partition = MirroredPartition(part, key, metadata, tail, first_offsets.get(number, 0))
                tasks[number] = PartitionTask(partition, self._broker, self._source, self._state)
                if local.id not in self._state.retired:
                    tasks[number].start()
            elif listed is not None:
                tasks[number].update(key, metadata)

    async def _end_history(self, local: Topic) -> None:
        self._state.retired.add(local.id)
        self._applied.pop(local.name, None)
        for task in self._partitions.get(local.name, {}).values():
            task.cancel()
            self._state.stopped.pop(str(task.partition.local.id), None)
        await self._state.save()

    async def _retire(self, local: Topic) -> None:
        """Wait until the topic is uploaded, and remove it locally."""
        if local.id not in self._state.retired:  # The source has deleted it.
            for task in self._partitions[local.name].values():
                task.cancel()
                task.record_unfetched()
        await self._end_history(local)
        await self._broker.components.mirrored_logs.retire(local)
        self._state.first_offsets.pop(str(local.id), None)
        self._forget(local.name)

    async def refetch(self, name: str, *, dry_run: bool) -> dict[str, object]:
        """End the history of a topic that cannot be fetched, so that a new one starts. Raise TierdError."""
        local, listed = self._broker.partitions.topic(name), self._get_listed(name)
        if local is None or listed is None or name not in self._partitions:
            raise UsageError(f"the mirror does not fetch a topic named {name}; `tierd status` lists the topics")
        if local.id in self._state.retired:
            raise UsageError(f"the history of topic {name} has ended already; a new one starts once it is uploaded")
        tasks = [task for _, task in sorted(self._partitions[name].items())]
        rows = [task.progress(is_retiring=False) for task in tasks]
        if not any(row.reason for row in rows):
            raise UsageError(f"no partition of topic {name} is stopped, so there is nothing to resolve")
        starts = await asyncio.gather(*(task.find_refetch_start() for task in tasks))
        if not dry_run and local.id not in self._state.retired:
            next_id = choose_topic_id(name, listed.topic_id, {*self._state.retired, local.id}, 0)
            self._state.first_offsets[str(next_id)] = starts
            await self._end_history(local)
            self._apply_metadata()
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
        for _ in range(2):  # A topic that is being changed skips the first refresh.
            was_changing = bool(self._changing)
            await self._source.refresh()
            if self._changing:
                await asyncio.wait(list(self._changing.values()))
            if not was_changing:
                break
        clock = self._broker.partitions.clock
        deadline_ms = clock.monotonic_ms() + _TRANSACTION_WAIT_MS
        waiting = dict(self._iter_tasks())
        failures = {part: task.partition.failures for part, task in waiting.items()}
        ends: dict[PartitionId, int | None] = {}
        failed: dict[PartitionId, str] = {}
        while True:
            unknown = [part for part in waiting if ends.get(part) is None]
            queries = (self._list_end(waiting[part].partition) for part in unknown)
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
                return failed
            await asyncio.sleep(_POLL_S)

    async def _list_end(self, partition: MirroredPartition) -> int | None:
        with suppress(NotFetchable):
            leader = self._source.get_leader(partition.metadata.leader)
            return await leader.list_offset(partition, OffsetKind.HIGH_WATERMARK)
        return None
