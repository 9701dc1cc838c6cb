"""Reconciles the catalog with the bucket at startup, before the claim is written.

The steps are: check the archive id, read the claims, list every partition's folder, and resolve interrupted uploads.
Everything here blocks; `ClaimAcquirer` runs it in a thread and handles an unreachable bucket.
"""

import heapq
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import WrongBucket
from tierd.remote.metadata.archive_id import Archive, check_archive, create_archive, read_archive
from tierd.remote.metadata.claims import OwnerClaim, is_foreign, list_claimed_epochs, read_claim
from tierd.remote.metadata.heads import Head, list_heads, read_head
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.topic_files import TopicFile, list_topic_keys, read_topic
from tierd.remote.object_keys import HeadKey, TopicFileKey
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import ARCHIVE_ID, HEADS_MS, HELD_EPOCH, Catalog
from tierd.tiering.catalog.interrupted_uploads import resolve_interrupted_upload, server_time_ms
from tierd.tiering.catalog.lost_segments import LostSegments
from tierd.tiering.catalog.overlap_resolution import RunStart
from tierd.tiering.catalog.partition_loader import NOTHING_NEW, FaultySegment, LoadedPartition, PartitionLoader
from tierd.tiering.catalog.schema import CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import ListedSegment, list_segments
from tierd.tiering.model.options import OpenRequest, TopicState
from tierd.tiering.startup.encryption_key_check import require_keys_decrypt
from tierd.tiering.startup.log_divergence import find_diverged
from tierd.tiering.startup.owner_check import check_empty, check_owner, topic_folders

log = logging.getLogger(__name__)

Item = TypeVar("Item")
Result = TypeVar("Result")

_THREADS = 8
_OFFERED = "archive_offered"
_LATEST_HEADS = 8
"""The number of newest heads to read. Timestamps can be equal, and the clocks of a bucket's servers differ slightly."""


class ArchiveMissing(WrongBucket):
    """The bucket holds no archive although it should, for example because a file system is not mounted yet."""


class ResponseTimer:
    """Measures the time since the bucket last responded. Threads reset it and the event loop reads it."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.reset()

    def reset(self) -> None:
        self.responded_ms = self.clock.monotonic_ms()

    @property
    def elapsed_ms(self) -> int:
        return self.clock.monotonic_ms() - self.responded_ms


@dataclass(frozen=True, slots=True)
class Reconciliation:
    claims: tuple[OwnerClaim, ...]
    superseded: tuple[CatalogSegment, ...]  # to be deleted once the claim is held
    diverged: tuple[PartitionId, ...] = ()
    """Partitions whose local log diverges from the bucket. A takeover discards the local records."""
    newer_topics: tuple[TopicState, ...] = ()
    """Topics whose settings are newer in the bucket than in the registry, which is new or restored from a backup."""
    faulty: tuple[FaultySegment, ...] = ()
    corrupt_heads: Mapping[PartitionId, str] = field(default_factory=dict)
    """The parse error of each corrupt head. These partitions were loaded from their manifests alone."""

    @property
    def claimed_ms(self) -> int | None:
        """The time of the latest claim, by its holder's clock."""
        return max((claim.claimed_ms for claim in self.claims), default=None)

    @property
    def newest(self) -> OwnerClaim | None:
        return self.claims[-1] if self.claims else None


@dataclass(slots=True)
class BucketReconciler:
    """Loads what the bucket contains into the catalog. Idempotent."""

    bucket: Bucket
    catalog: Catalog
    clock: Clock
    timer: ResponseTimer
    settle_ms: int
    on_progress: Callable[[int, int], None] = lambda done, total: None
    """During a full load, receives the number of finished partitions and the total."""
    _corrupt_heads: dict[PartitionId, str] = field(default_factory=dict)

    def load_all(self, archive_id: Uuid | None) -> None:
        """Load the whole bucket, regardless of its owner. Raise WrongBucket if it holds another archive."""
        check_archive(read_archive(self.bucket.store, self.bucket.keys), archive_id, self.bucket.url)
        if archive_id is not None:
            self.catalog.put(ARCHIVE_ID, str(archive_id))
        self._load_topics()
        self._load_all_segments(self._read_claims())

    def run(self, request: OpenRequest) -> Reconciliation:
        """Check the bucket's identity and owner, then load its claims, topics and segments into the catalog.

        Raise StartRefused if the bucket has another owner or holds another archive. Raises RemoteUnavailable.
        """
        found = read_archive(self.bucket.store, self.bucket.keys)
        self.timer.reset()
        known = self.catalog.get(ARCHIVE_ID)
        try:
            check_archive(found, request.archive_id if known is None else Uuid.parse(known), self.bucket.url)
        except WrongBucket as error:
            if found is None:
                raise ArchiveMissing(str(error)) from error
            raise
        claims = self._read_claims()
        newest = claims[-1] if claims else None
        check_owner(self.bucket, newest, request, self._server_ms)
        if known is None:
            self._load_archive_id(found, request)
        newer = self._load_topics(request.topics if request.claimed is None else (), request.registry_epoch)
        self._corrupt_heads = {}
        parts = self._load_partitions(request, claims)
        require_keys_decrypt(self.catalog, self.bucket)
        superseded = tuple(row for part in parts for row in part.superseded)
        self._resolve_interrupted({row.remote.segment_id for row in superseded})
        diverged = () if request.claimed is not None else self._check_divergence(request)
        faulty = tuple(segment for part in parts for segment in part.faulty)
        return Reconciliation(tuple(claims), superseded, diverged, newer, faulty, self._corrupt_heads)

    def _check_divergence(self, request: OpenRequest) -> tuple[PartitionId, ...]:
        found = find_diverged(self.catalog, request.views)
        names = {view.id: f"{view.name} from offset {found[view.id]}" for view in request.views if view.id in found}
        if found and request.is_import:
            raise StartRefused(
                f"{self.bucket.url} has different records than these directories at the same offsets: "
                f"{', '.join(names.values())}. Import them under another prefix (--remote), with another --state"
            )
        if found and not request.recover:
            raise StartRefused(
                f"{self.bucket.url} has different records than the local log at the same offsets: "
                f"{', '.join(names.values())}. A run that never claimed the bucket accepted these writes, and only "
                "one version can be kept. `tierd serve --take-over` keeps the bucket's records and quarantines the "
                "local files"
            )
        for name in names.values():
            log.warning("quarantining local records that diverge from the bucket", extra={"partition": name})
        return tuple(found)

    # --- archive and claims ------------------------------------------------------------------------------------------
    def _load_archive_id(self, found: Archive | None, request: OpenRequest) -> None:
        """For a new catalog: adopt the bucket's archive id, or create one."""
        offered = self.catalog.get(_OFFERED)
        known = request.archive_id is not None  # the registry's id has matched; only the catalog was lost
        if not known and (found is None or str(found.archive_id) != offered):
            check_empty(self.bucket, found, request)
        if found is None:
            found = self._create_archive(offered)
        self.catalog.put(ARCHIVE_ID, str(found.archive_id))

    def _create_archive(self, offered: str | None) -> Archive:
        """Save the id before writing it, so that the archive is still recognized as ours after a crash in between."""
        offer = Uuid(os.urandom(16)) if offered is None else Uuid.parse(offered)
        self.catalog.put(_OFFERED, str(offer))
        archive = Archive(archive_id=offer, created_ms=self.clock.now_ms())
        return create_archive(self.bucket.store, self.bucket.keys, archive)

    def _read_claims(self) -> list[OwnerClaim]:
        epochs = list_claimed_epochs(self.bucket.store, self.bucket.keys)
        self.timer.reset()
        claims = self._map_parallel(lambda epoch: read_claim(self.bucket.store, self.bucket.keys, epoch), epochs)
        return [claim for claim in claims if claim is not None]

    # --- topics and segments -----------------------------------------------------------------------------------------
    def _load_partitions(self, request: OpenRequest, claims: list[OwnerClaim]) -> list[LoadedPartition]:
        tiered = [view for view in request.views if view.settings.remote_storage_enable]
        if self._is_last_writer(claims, request):
            parts = self._load_new_segments(claims, {view.id: view.name.topic for view in tiered})
        else:
            parts = self._load_all_segments(claims)
        # This must come last, because a partition's row implies that its remote end offset is known.
        self.catalog.ensure_partitions(
            (view.id, view.name.topic, view.settings.tierd_delete_delay_ms) for view in tiered
        )
        return parts

    def _is_last_writer(self, claims: list[OwnerClaim], request: OpenRequest) -> bool:
        """Return whether this catalog made the bucket's latest writes. That is not so for a stale copy or backup."""
        held, newest = self.catalog.get(HELD_EPOCH), claims[-1] if claims else None
        if held is None or newest is None or newest.epoch != int(held):
            return False
        if is_foreign(newest, request.identity.holder):
            return False
        heads = self.bucket.store.list(self.bucket.keys.partitions_folder)
        latest = heapq.nlargest(_LATEST_HEADS, heads, key=lambda info: info.modified_ms)
        self.timer.reset()
        written_ms = int(self.catalog.get(HEADS_MS) or 0)
        return all(self._map_parallel(lambda info: self._is_head_known(info.key, written_ms), latest))

    def _is_head_known(self, key: str, written_ms: int) -> bool:
        """Return whether the head at *key* is no newer than this catalog. A corrupt head is assumed to be newer."""
        parsed, store = self.bucket.keys.parse(key), self.bucket.store
        if not isinstance(parsed, HeadKey):
            return True
        try:
            stored = read_head(store, self.bucket.keys, parsed.topic, parsed.topic_id, parsed.partition)
        except CorruptFile:
            return False
        return stored is None or stored.head.updated_ms <= written_ms

    def _load_topics(
        self, topics: Iterable[TopicState] = (), registry_epoch: int | None = None
    ) -> tuple[TopicState, ...]:
        """Load all topic files. Return those of *topics* whose settings are newer in the bucket."""
        registered = {topic.topic_id: topic for topic in topics}
        newer = []
        for file in self._map_parallel(self._read_topic_file, list_topic_keys(self.bucket.store, self.bucket.keys)):
            if file is None:
                continue
            topic = TopicState(
                topic=file.topic,
                topic_id=file.topic_id,
                partitions=file.partitions,
                config=dict(file.config),
                created_ms=file.created_ms,
                deleted_ms=file.deleted_ms,
                adopted=file.adopted,
            )
            self.catalog.load_topic_file(topic)
            local = registered.get(topic.topic_id)
            if local is not None and self._is_newer(topic, file.epoch, local, registry_epoch):
                adopted = local.adopted if topic.adopted is None else topic.adopted
                newer.append(replace(local, config=topic.config, adopted=adopted))
        return tuple(newer)

    def _read_topic_file(self, key: TopicFileKey) -> TopicFile | None:
        """Return None if the file was deleted meanwhile or is corrupt. One bad file must not prevent startup."""
        try:
            return read_topic(self.bucket.store, self.bucket.keys, key.topic, key.topic_id)
        except CorruptFile as error:
            log.error("a topic file is corrupt; using the registry's settings: %s", error)
            if not isinstance(error, NewerFormat):
                self.catalog.mark_topic_dirty(key.topic_id)
            return None

    def _is_newer(self, remote: TopicState, epoch: int, local: TopicState, registry_epoch: int | None) -> bool:
        """Return whether *remote* differs, and is either from a later run or has no local change pending."""
        known = self.catalog.topic(local.topic_id)
        readopted = registry_epoch is None and (local.adopted, remote.adopted) == (True, False)  # registry was lost
        same = remote.config == local.config and not readopted
        if local.deleted_ms is not None or remote.deleted_ms is not None or same or known is None:
            return False
        current, dirty = known
        if current.config != local.config:  # a client changed them during this run
            return False
        return registry_epoch is None or epoch > registry_epoch or not dirty

    def _load_new_segments(self, claims: list[OwnerClaim], tiered: Mapping[PartitionId, str]) -> list[LoadedPartition]:
        """Load incrementally: this catalog was the last writer, so list each partition from its last segment on."""
        parts = {**tiered, **{row.part: row.topic for row in self.catalog.partitions()}}
        lost = LostSegments(self.catalog)
        interrupted = {row.remote.part for row in self.catalog.in_state(CopyState.COPY_STARTED)}
        return self._map_parallel(
            lambda item: self._load_new_segments_of(*item, claims, lost, item[0] in interrupted), parts.items()
        )

    def _load_new_segments_of(
        self, part: PartitionId, topic: str, claims: list[OwnerClaim], lost: LostSegments, was_interrupted: bool
    ) -> LoadedPartition:
        keys = self.bucket.keys
        folder = keys.partition_folder(topic, part.topic_id, part.partition)
        last = self.catalog.last(part)
        start_after = None if last is None else keys.at_base(topic, part.topic_id, part.partition, last.remote.base)
        listed = list_segments(self.bucket.store, keys, folder, start_after)
        faults = {loss.segment_id: loss.why for loss in lost.of(part)}
        known = None if last is None or faults or was_interrupted else last.remote.segment_id
        if known is not None and all(segment.name.segment_id == known for segment in listed):
            return NOTHING_NEW  # the common case, which avoids reading all rows
        return self._loader.load(part, listed, None, _run_starts(claims, part), faults=faults)

    def _load_all_segments(self, claims: list[OwnerClaim]) -> list[LoadedPartition]:
        """Load every partition folder and head, because another run has written since or the catalog is new."""
        store, keys = self.bucket.store, self.bucket.keys
        log.info("loading the catalog from the whole bucket", extra={"url": self.bucket.url})
        heads = dict(self._map_parallel(self._read_head, list_heads(store, keys)))
        folders = self._map_parallel(lambda folder: list_segments(store, keys, folder), topic_folders(self.bucket))
        by_part: dict[PartitionId, list[ListedSegment]] = {part: [] for part in heads}
        for found in (item for folder in folders for item in folder):
            by_part.setdefault(found.part, []).append(found)

        def load(part: PartitionId) -> LoadedPartition:
            runs, is_corrupt = _run_starts(claims, part), part in self._corrupt_heads
            return self._loader.load(part, by_part[part], heads.get(part), runs, is_head_corrupt=is_corrupt)

        return self._map_parallel(load, by_part, lambda done: self.on_progress(done, len(by_part)))

    def _read_head(self, key: HeadKey) -> tuple[PartitionId, Head | None]:
        """Read a partition's head (its metadata object).

        Treat a corrupt head as missing. The log start offset may then be lower, which only retains more data.
        """
        part = PartitionId(key.topic_id, key.partition)
        try:
            stored = read_head(self.bucket.store, self.bucket.keys, key.topic, key.topic_id, key.partition)
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("a head is corrupt; loading its partition from the manifests: %s", error)
            self._corrupt_heads[part] = str(error)
            return part, None
        return part, None if stored is None else stored.head

    @property
    def _loader(self) -> PartitionLoader:
        return PartitionLoader(self.bucket, self.catalog, self._server_ms)

    def _server_ms(self) -> int:
        return server_time_ms(self.bucket.store, self.clock)

    def _resolve_interrupted(self, superseded: Collection[Uuid]) -> None:
        """Resolve the uploads that a crash interrupted, except those known to be committed but *superseded*."""
        started = self.catalog.in_state(CopyState.COPY_STARTED)
        unresolved = [row for row in started if row.remote.segment_id not in superseded]
        resolve = partial(resolve_interrupted_upload, self.bucket, self.catalog, self.clock, settle_ms=self.settle_ms)
        self._map_parallel(resolve, unresolved)

    def _map_parallel(
        self, work: Callable[[Item], Result], items: Iterable[Item], on_done: Callable[[int], None] = lambda done: None
    ) -> list[Result]:
        """Run *work* on all items in a thread pool. Each result resets the timer and is counted to *on_done*."""
        results: list[Result] = []
        with ThreadPoolExecutor(_THREADS, "reconcile") as pool:
            for result in pool.map(work, items):
                self.timer.reset()
                results.append(result)
                on_done(len(results))
        return results


def _run_starts(claims: Iterable[OwnerClaim], part: PartitionId) -> list[RunStart]:
    firsts = [(claim.epoch, claim.first_append(part)) for claim in claims]
    return [RunStart(epoch, first) for epoch, first in firsts if first is not None]


def recover_topics(catalog: Catalog) -> list[TopicState]:
    """Return all topics of the bucket, including deleted ones, for a recovery without a registry.

    A topic without a topic file is marked as adopted, so that its lost settings default to unlimited retention.
    """
    topics = {topic.topic_id: topic for topic in catalog.topics()}
    for row in catalog.partitions():
        topic_id = row.part.topic_id
        known = topics.get(topic_id) or TopicState(
            topic=row.topic, topic_id=topic_id, partitions=0, config={}, created_ms=0, adopted=True
        )
        topics[topic_id] = replace(known, partitions=max(known.partitions, row.part.partition + 1))
    return list(topics.values())
