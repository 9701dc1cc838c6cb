"""Decides which local history continues each topic of the source."""

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.kafka_client.source_cluster import PartitionMetadata, TopicMetadata
from tierd.mirror.continuity import ContinuityCheck, Truncated
from tierd.mirror.partition import MirrorArchive, NotFetchable
from tierd.mirror.partition_task import PartitionTask
from tierd.mirror.saved_state import SavedState
from tierd.mirror.source import Source
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.topic_files import hash_id, next_history_id

log = logging.getLogger(__name__)

# --- Tracks which topic of the source each history belongs to, also when an upgrade gives the source topic ids.
# A history that began without an id keeps its local id, and adopts the source's if its logs continue there.
# Event loop thread only.
_MAX_RETRIES = 4
"""After these, a batch that cannot be read leaves an unverified range instead of delaying the topic."""


@dataclass(frozen=True, slots=True)
class TopicIdentities:
    """The coroutines raise TierdError or OSError."""

    state: SavedState
    source: Source
    archive: MirrorArchive
    _attempts: Counter[Uuid] = field(default_factory=Counter)

    def find_earlier_ids(self, local_id: Uuid, listed: TopicMetadata | None) -> list[Uuid] | None:
        """Return the histories of *listed* before *local_id*, or None unless that is known to be one of them."""
        if listed is None or listed.error:
            return None
        return find_earlier_ids(local_id, listed.topic_id, self.state.source_ids.get(local_id))

    def note(self, local_id: Uuid, source_id: Uuid) -> bool:
        """Remember the first id that is listed for a history. Return whether the state must be saved."""
        is_new = local_id not in self.state.source_ids
        self.state.source_ids.setdefault(local_id, source_id)
        return is_new

    async def is_deleted(self, name: str, local_id: Uuid, listed: TopicMetadata | None) -> bool:
        """Query all brokers. *listed* is known to be another topic, but a further id may still be adopted."""
        reports = await self.source.describe_on_each_broker(name)
        known_id = self.state.source_ids.get(local_id, NO_ID)
        checked_ids = NO_ID, NO_ID if listed is None or listed.error else listed.topic_id
        may_adopt = known_id == NO_ID and any(topic and topic.topic_id not in checked_ids for topic in reports)
        return not may_adopt and is_deleted(local_id, reports, known_id)

    async def adopt_if_continued(self, local_id: Uuid, listed: TopicMetadata, tasks: Collection[PartitionTask]) -> None:
        """Give the id of *listed* to a history without one. Its *tasks* then wait for their next `update`."""
        source_ids = self.state.source_ids
        if local_id not in source_ids and (archived_id := await self.archive.find_source_id(local_id)) is not None:
            source_ids[local_id] = archived_id  # the state is lost, or from an earlier release
        if source_ids.get(local_id) != NO_ID:
            return
        for task in tasks:  # A request by name would also return the records of a re-created topic.
            task.update(task.partition.key._replace(topic_id=NO_ID), PartitionMetadata(None, None), None)
        self._attempts[local_id] += 1
        if await self._do_logs_continue(listed, tasks, may_retry=self._attempts[local_id] <= _MAX_RETRIES):
            source_ids[local_id] = listed.topic_id
            await self.state.save()
            log.info("the source has given a topic an id", extra={"id": str(local_id), "source": str(listed.topic_id)})
        self._attempts.pop(local_id)

    async def _do_logs_continue(
        self, listed: TopicMetadata, tasks: Collection[PartitionTask], *, may_retry: bool
    ) -> bool:
        """Check each partition as for a source without ids. If none differs, record what cannot be verified."""
        if any(task.partition.key.partition not in listed.partitions for task in tasks):
            return False
        results = await asyncio.gather(*(self._check(task, listed, may_retry) for task in tasks))
        checks = [result for result in results if isinstance(result, ContinuityCheck)]
        errors = [result for result in results if isinstance(result, Exception)]
        if any(isinstance(error, Truncated) for error in errors):
            return False
        if errors and (may_retry or not any(check.has_match for check in checks)):
            raise NotFetchable(f"the source has given it a topic id, and its log cannot be compared yet: {errors[0]}")
        spans = ((check.partition, check.unverified) for check in checks if check.unverified is not None)
        if unverified := [partition.unverified(*span, UnverifiedReason.CONTINUITY) for partition, span in spans]:
            await self.archive.record_unverified(unverified)
        return True

    async def _check(self, task: PartitionTask, listed: TopicMetadata, may_retry: bool) -> ContinuityCheck | Exception:
        """Use a copy of the partition, which must not get the offsets of another topic."""
        partition = replace(task.partition, metadata=listed.partitions[task.partition.key.partition])
        try:
            leader = self.source.get_leader(partition.metadata.leader)
            check = ContinuityCheck(partition, leader, task.broker.tier, may_retry=may_retry)
            await check.refresh_offsets()
            await check.find_position()
        except (TierdError, OSError) as error:
            return error
        return check


# --- Decides which local topic continues a topic of the source. No I/O.
# A history is one local topic from its creation to its retirement. The first history of a topic has the source's topic
# id. Each further one has a hash of the previous id, so the bucket alone shows which topic of the source it belongs to.
# A history that began before the source had topic ids keeps an assigned id (see `topic_identity`).
_MAX_HISTORIES = 1000


def _history_ids(first: Uuid) -> Iterator[Uuid]:
    while True:
        yield first
        first = next_history_id(first)


def choose_topic_id(name: str, source_id: Uuid, retired: Container[Uuid], now_ms: int) -> Uuid:
    """Return the id of a new history. The id of a *retired* one is never used again, because the bucket has it."""
    first = hash_id(f"{name} {now_ms}".encode()) if source_id == NO_ID else source_id
    return next(topic_id for topic_id in _history_ids(first) if topic_id not in retired)


def find_earlier_ids(local_id: Uuid, source_id: Uuid, known_id: Uuid | None = None) -> list[Uuid] | None:
    """Return the histories of the source's topic before *local_id*, or None if that belongs to another topic.

    *known_id* is the source's id that is recorded for *local_id*.
    """
    if source_id == NO_ID:
        return []
    earlier: list[Uuid] = []
    for topic_id in islice(_history_ids(source_id), _MAX_HISTORIES):
        if topic_id == local_id:
            return earlier
        earlier.append(topic_id)
    return [] if source_id == known_id else None


def is_deleted(local_id: Uuid, reports: Iterable[TopicMetadata | None], known_id: Uuid | None = None) -> bool:
    """Return whether every broker states that the topic does not exist or has another id. A denial proves nothing."""

    def proves_deletion(topic: TopicMetadata | None) -> bool:
        if topic is None or topic.error:
            return topic is not None and topic.error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return find_earlier_ids(local_id, topic.topic_id, known_id) is None

    return {proves_deletion(topic) for topic in reports} == {True}
