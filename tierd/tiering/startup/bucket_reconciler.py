"""Reconciles the catalog with the bucket at startup, before the claim (the fencing record) is written.

The steps are: check the archive id, read the claims, list the partitions (bucket_loader.py), resolve interrupted
uploads, and compare the result with the local state.
Everything here blocks; `ClaimAcquirer` runs it in a thread and handles an unreachable bucket.
"""

import heapq
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from types import MappingProxyType

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, StartRefused, WrongStartOptions
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import uncovered
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.catalog import (
    ARCHIVE_ID,
    HEADS_MS,
    HELD_EPOCH,
    IN_MEMORY,
    OFFERED_ARCHIVE_ID,
    OTHER_OWNER,
    Catalog,
)
from tierd.reader.catalog.partition_loader import FaultySegment, LoadedPartition, PartitionLoader
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import resolve_interrupted_upload, server_time_ms
from tierd.reader.catalog.status_queries import list_accepted_gaps
from tierd.reader.listing.folders import list_topics
from tierd.reader.listing.page_loader import PageLoader
from tierd.reader.segments.segment_objects import read_epoch_checkpoint
from tierd.reader.wal.group_offsets import NO_VERSION, GroupVersion, WalGroups, find_newest_section, read_wal_groups
from tierd.reader.wal.plan import check_for_late_commits
from tierd.reader.wal.tail import WalTail, read_wal_tail
from tierd.remote.errors import WrongBucket
from tierd.remote.format.claims import (
    CUT_RECORD,
    Archive,
    OwnerClaim,
    check_archive,
    create_archive,
    is_foreign,
    read_archive,
)
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.heads import Head, StoredHead, read_head
from tierd.remote.format.topic_files import TopicFile, list_topic_keys, read_topic
from tierd.remote.format.views import ClaimState
from tierd.remote.object_keys import HeadKey, TopicFileKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.interface.options import OpenRequest, Role
from tierd.tiering.interface.repairs import HostState, LogBounds, Repair, RepairKind
from tierd.tiering.startup.bucket_loader import BucketLoader, HeadListing, HeadPlan, find_unchanged, plan_heads
from tierd.tiering.startup.comparison import compare, correct_head, find_retired
from tierd.tiering.startup.log_divergence import (
    find_diverged,
    find_lost_markers,
    find_reused_below_log_start,
    find_sole_copies,
    forget_claimed,
    last_claimed_epoch,
    unclaimed_first_appends,
)
from tierd.tiering.startup.owner_check import (
    check_empty,
    check_mode,
    check_owner,
    read_claims,
    require_intended_plain_text,
    require_keys_decrypt,
    restore_identity_object,
    save_archive,
)
from tierd.tiering.startup.run_record import is_own_fence
from tierd.tiering.startup.wal_comparison import WalComparison, compare_wal, list_late_segments
from tierd.tiering.startup.witnesses import (
    BucketWitness,
    DataWitness,
    StartKind,
    StateWitness,
    StoredAccessBackup,
    StoredGroupBackup,
    StoredTopic,
    describe_data,
)

log = logging.getLogger(__name__)


HEADS_EPOCH = "heads_epoch"
"""The catalog key of the last run that kept heads dirty until they were written. Earlier releases do not set it."""
_LATEST_HEADS = 8
"""The number of newest heads to read. Timestamps can be equal, and the clocks of a bucket's servers differ slightly."""


class ArchiveMissing(WrongBucket):
    """The bucket holds no archive although it should, for example because a file system is not mounted yet."""


@dataclass(frozen=True, slots=True)
class Reconciliation:
    claims: tuple[OwnerClaim, ...]
    superseded: tuple[CatalogSegment, ...]  # to be deleted once the claim is held
    repairs: tuple[Repair, ...] = ()
    faulty: tuple[FaultySegment, ...] = ()
    corrupt_heads: Mapping[PartitionId, str] = field(default_factory=dict)
    """The parse error of each corrupt head or page. The manifests were used in its place."""
    heads: HeadPlan = field(default_factory=HeadPlan)
    partition_counts: Mapping[Uuid, int] = field(default_factory=dict)
    """According to the topic files."""
    retired: Mapping[Uuid, int] = field(default_factory=dict)
    """When each topic was retired by a mirror."""
    wal: WalComparison = field(default_factory=WalComparison)
    group_file_version: GroupVersion = NO_VERSION
    has_groups_in_wal: bool = False
    """Whether the WAL has later group offsets than the newest group file."""
    wal_groups: WalGroups | None = None
    """Those offsets, if this host must restore them."""

    @property
    def newest(self) -> OwnerClaim | None:
        return self.claims[-1] if self.claims else None


@dataclass(frozen=True, slots=True, kw_only=True)
class _BucketMetadata:
    """What is read before the segments are listed."""

    topic_files: Mapping[Uuid, StoredTopic]
    heads: HeadListing
    are_partitions_known: bool
    """False if the bucket may have partitions that an incremental load would not list."""
    wal_tail: WalTail
    groups: StoredGroupBackup | None
    access: StoredAccessBackup | None

    @property
    def partition_counts(self) -> dict[Uuid, int]:
        return {topic_id: file.state.partitions for topic_id, file in self.topic_files.items()}


@dataclass(slots=True)
class BucketReconciler:
    """Loads what the bucket contains into the catalog. Idempotent."""

    bucket: Bucket
    catalog: Catalog
    clock: Clock
    settle_ms: int
    on_progress: Callable[[int, int], None] = lambda done, total: None
    """During a full load, receives the number of finished partitions and the total."""
    topic_defaults: TopicDefaults = field(default_factory=lambda: TopicDefaults(tiering=True))
    is_read_only: bool = False
    """Whether no claim follows the load."""
    is_mirror: bool = False
    read_group_backup: Callable[[], StoredGroupBackup | None] = lambda: None
    read_access_backup: Callable[[], StoredAccessBackup | None] = lambda: None
    recovered: Reconciliation | None = None
    """The result from which this run has recovered the WAL. Objects that have arrived since then are void."""
    pages: PageLoader | None = None
    """Loads the older pages of long partitions when they are needed. Without it, all are loaded at once."""
    _corrected_heads: dict[PartitionId, StoredHead] = field(default_factory=dict)
    _restored_objects: list[Repair] = field(default_factory=list)
    _retired: dict[Uuid, int] = field(default_factory=dict)
    _corrupt_heads: dict[PartitionId, str] = field(default_factory=dict)

    def load_all(
        self, archive_id: Uuid | None, written: Mapping[PartitionId, StoredHead] | None = None
    ) -> list[FaultySegment]:
        """Load the whole bucket, regardless of its owner, and return the segments with missing or damaged objects.

        *written* are the heads that an earlier catalog has recorded. Raise WrongBucket if it holds another archive.
        """
        check_archive(read_archive(self.bucket.store, self.bucket.keys), archive_id, self.bucket.url)
        if archive_id is not None:
            self.catalog.put(ARCHIVE_ID, str(archive_id))
        self._load_topics()
        claims = read_claims(self.bucket, self.catalog)
        loader = self._create_loader(claims, self._list_heads(), partial(self._check_head, written or {}, {}))
        self._lower_end_offsets(partitions := loader.load_all())
        return [segment for partition in partitions for segment in partition.faulty]

    def run(self, request: OpenRequest) -> Reconciliation:
        """Check the bucket's identity and owner, then load its claims, topics and segments into the catalog.

        Raise StartRefused if the bucket has another owner or holds another archive. Raises RemoteUnavailable.
        """
        archive, claims = self._check_identity_and_owner(request)
        forget_claimed(self.catalog, {str(claim.incarnation): claim.epoch for claim in claims if claim.topics})
        metadata = self._read_metadata(request, claims)
        partitions, heads = self._load_partitions(request, claims, metadata)
        require_keys_decrypt(self.catalog, self.bucket)
        if not self.is_mirror and archive is not None and archive.kafka_cluster is not None:
            self._protect_history()
        superseded = tuple(row for partition in partitions for row in partition.superseded)
        self._resolve_interrupted({row.remote.segment_id for row in superseded})
        faulty = tuple(segment for partition in partitions for segment in partition.faulty)
        topics = recover_topics(self.catalog, metadata.partition_counts)
        topics = [topic for topic in topics if topic.topic_id not in self._retired]
        wal = self._with_pages(partial(self._compare_wal, request, claims, metadata.wal_tail, topics, faulty))
        groups_in_wal = self._describe_wal_groups(metadata.wal_tail, claims, metadata.groups)
        bucket = BucketWitness(
            topics=topics,
            retired=set(self._retired),
            files=metadata.topic_files,
            claims=[claim for claim in claims if claim.incarnation != request.identity.incarnation],
            diverged=self._with_pages(partial(self._check_divergence, request, claims)),
            assigned=wal.assigned,
            groups=groups_in_wal or metadata.groups,
            group_file=metadata.groups,
            access=metadata.access,
        )
        found = Reconciliation(
            claims=tuple(claims),
            superseded=superseded,
            repairs=self._with_pages(partial(self._list_repairs, request, bucket)),
            faulty=faulty,
            corrupt_heads=self._corrupt_heads,
            heads=heads,
            partition_counts=metadata.partition_counts,
            retired=self._retired,
            wal=wal,
            group_file_version=_to_version(metadata.groups),
            has_groups_in_wal=groups_in_wal is not None,
        )
        return self._add_wal_groups(request, found)

    # --- the phases of `run` -----------------------------------------------------------------------------------------
    def _check_identity_and_owner(self, request: OpenRequest) -> tuple[Archive | None, list[OwnerClaim]]:
        """The claims are oldest first. Raise StartRefused unless this run may have the bucket."""
        try:
            archive, claims = self._read_identity(request)
        except ArchiveMissing, CorruptFile:
            restored_key = restore_identity_object(self.bucket, self.catalog, request.identity.holder)
            if restored_key is None:
                raise
            self._restored_objects.append(Repair(RepairKind.REWRITE_OBJECT, restored_key))
            archive, claims = self._read_identity(request)
        newest = claims[-1] if claims else None
        if newest is not None and self.catalog.has_held_claim and is_foreign(newest, request.identity.holder):
            self.catalog.put(OTHER_OWNER, f"the bucket is claimed by {newest.describe()}")
        check_mode(self.bucket, archive, claims, request)
        check_owner(self.bucket, newest, request)
        if self.catalog.get(ARCHIVE_ID) is None:
            archive = self._load_archive_id(archive, request)
        if archive is not None:
            save_archive(self.catalog, archive)
        return archive, claims

    def _protect_history(self) -> None:
        """Keep own mode from compacting the backup of a Kafka cluster unasked. That ends at the cut."""

        def warn(raw: bytes, why: str) -> None:
            log.warning("ignoring the corrupt record of where the logs ended at the promotion: %s", why)

        cut, _ = CUT_RECORD.now(self.bucket.store, self.bucket.keys.cut_record, warn)
        for topic in () if cut is None else cut.topics:
            for number, end in topic.first_append.items():
                state = self.catalog.read_rewrites(part := PartitionId(topic.topic_id, number))
                if not state.cleaned_to and state.earlier_end < end:
                    self.catalog.update_rewrites(part, partial(replace, earlier_end=end), is_urgent=False)

    def _read_metadata(self, request: OpenRequest, claims: Sequence[OwnerClaim]) -> _BucketMetadata:
        """Read in parallel what does not depend on the segments, and load the topic files into the catalog."""
        with self.bucket.transfers.group() as group:
            reading_tail = group.submit(self._read_wal_tail, request, claims)
            listing_heads = group.submit(self._list_heads)
            listing_folders = group.submit(lambda: {topic_id for _, topic_id in list_topics(self.bucket)})
            reading_groups = group.submit(self.read_group_backup) if request.host.groups else None
            reading_access = group.submit(self.read_access_backup) if request.host.access else None
            local_topics = {topic.topic_id for topic in request.topics}
            files = self._load_topics(local_topics, promotes=request.role is Role.PROMOTION)
            return _BucketMetadata(
                topic_files=files,
                heads=listing_heads.result(),
                are_partitions_known=_knows_partitions(self.catalog, request, listing_folders.result(), files),
                groups=None if reading_groups is None else reading_groups.result(),
                access=None if reading_access is None else reading_access.result(),
                wal_tail=reading_tail.result(),
            )

    def _compare_wal(
        self,
        request: OpenRequest,
        claims: Sequence[OwnerClaim],
        tail: WalTail,
        topics: Sequence[TopicState],
        faulty: Iterable[FaultySegment],
    ) -> WalComparison:
        """Find what only the WAL has. If that cannot be decrypted, raise before a fence stops its writer."""
        damaged = {segment.row.remote.part for segment in faulty}
        tail = check_for_late_commits(
            self.bucket, tail, claims, partial(list_late_segments, self.catalog, request, tail)
        )
        wal = compare_wal(self.catalog, request, tail, claims, topics=topics, retired=self._retired, damaged=damaged)
        if _is_resumed(request) or self._is_wal_recovered(claims):
            return replace(wal, lacking={}, unverified=())
        newest = claims[-1] if claims else None
        if wal.lacking and not is_own_fence(newest, request):
            from tierd.tiering.startup.wal_comparison import require_wal_keys  # few starts need the WAL's readers

            require_wal_keys(self.bucket, wal, claims)
        require_intended_plain_text(tail, self.bucket.ring)
        return wal

    def _list_repairs(self, request: OpenRequest, bucket: BucketWitness) -> tuple[Repair, ...]:
        compared = self._compare(request, bucket)
        corrected_heads = [_to_head_repair(stored) for stored in self._corrected_heads.values()]
        sole_copies = find_sole_copies(self.bucket, self.catalog, request.views, compared)
        return (*sole_copies, *compared, *corrected_heads, *self._restored_objects)

    def _is_wal_recovered(self, claims: Sequence[OwnerClaim]) -> bool:
        return self.recovered is not None and self.recovered.claims[-1:] == tuple(claims[-1:])

    def _read_wal_tail(self, request: OpenRequest, claims: Sequence[OwnerClaim]) -> WalTail:
        if self.recovered is not None and self._is_wal_recovered(claims):
            return self.recovered.wal.tail
        tail = read_wal_tail(self.bucket, claims)
        if request.role is Role.IMPORT and (tail.objects or tail.state):
            raise StartRefused(f"{self.bucket.url} has a write-ahead log; import into another prefix (--remote)")
        return tail

    def _describe_wal_groups(
        self, tail: WalTail, claims: Sequence[OwnerClaim], stored: StoredGroupBackup | None
    ) -> StoredGroupBackup | None:
        """Describe the group offsets at the end of the WAL, if they are later than the *stored* file."""
        if (found := find_newest_section(self.bucket, tail, claims, _to_version(stored))) is None:
            return None
        epoch, section = found
        earlier_ends = {} if stored is None or stored.epoch != epoch else stored.log_ends
        return StoredGroupBackup(epoch, {**earlier_ends, **section.file.log_ends})

    def _add_wal_groups(self, request: OpenRequest, found: Reconciliation) -> Reconciliation:
        kinds = (RepairKind.RESTORE_GROUPS, RepairKind.RESET_TRANSACTIONAL_OFFSETS)
        has_group_repair = any(repair.kind in kinds for repair in found.repairs)
        restores_groups = request.lost_host or request.host.awaits_group_reset or has_group_repair
        if not restores_groups or found.wal.needs_recovery:  # another reconciliation follows a recovery
            return found
        groups = read_wal_groups(self.bucket, found.wal.tail, found.claims)
        if groups is None:
            return found
        lost = () if groups.is_complete else (Repair(RepairKind.REPORT_GROUP_CHANGES_LOST, OFFSETS_TOPIC),)
        has_offsets = bool(groups.file.groups)
        return replace(found, repairs=(*found.repairs, *lost), has_groups_in_wal=has_offsets, wal_groups=groups)

    def _read_identity(self, request: OpenRequest) -> tuple[Archive | None, list[OwnerClaim]]:
        with self.bucket.transfers.group() as group:
            reading_claims = group.submit(read_claims, self.bucket, self.catalog)
            return self._read_archive(request), reading_claims.result()

    def compare_locally(self, request: OpenRequest) -> tuple[Repair, ...]:
        """Return the repairs that need no access to the bucket."""
        return self._compare(request, None)

    def _compare(self, request: OpenRequest, bucket: BucketWitness | None) -> tuple[Repair, ...]:
        if request.role is Role.IMPORT:
            return ()
        catalog, host = self.catalog, request.host
        is_resumed = _is_resumed(request)
        if is_resumed:  # the logs and groups are repaired already
            data = DataWitness(host=HostState(unidentified=host.unidentified))
        else:
            data = describe_data(request.views, host, request.local_epoch, has_offline_logs=bool(request.offline))
        state = StateWitness(
            topics=request.topics,
            recorded=host.recorded,
            access=None if is_resumed else host.access,
            epoch=request.registry_epoch,
            closed_epoch=host.closed_epoch,
            claimed_epoch=last_claimed_epoch(catalog),
            cached_topics={topic.topic_id: topic for topic in catalog.topics()},
            unpublished={topic.topic_id for topic in catalog.topics(dirty=True)},
            archived={row.part: LogBounds(row.log_start or 0, row.copied_to or 0) for row in catalog.partitions()},
            erased=catalog.erased.to_dict(),
            unclaimed=unclaimed_first_appends(catalog),
        )
        start = StartKind(
            defaults=self.topic_defaults,
            holder=request.identity.holder,
            is_mirror=request.role is Role.MIRROR,
            is_takeover=request.continues_from_bucket,
            is_resumed=is_resumed,
        )
        return tuple(compare(data, state, bucket, start))

    def _read_archive(self, request: OpenRequest) -> Archive | None:
        """Return the archive object. Raise WrongBucket unless it is the expected one."""
        found = read_archive(self.bucket.store, self.bucket.keys)
        known = self.catalog.get(ARCHIVE_ID)
        try:
            check_archive(found, request.archive_id if known is None else Uuid.parse(known), self.bucket.url)
        except WrongBucket as error:
            if found is None:
                raise ArchiveMissing(str(error)) from error
            raise
        return found

    def _check_divergence(self, request: OpenRequest, claims: Sequence[OwnerClaim]) -> dict[PartitionId, int]:
        """Return the diverged logs. Raise StartRefused unless it is clear that the bucket has the right records."""
        claimed = request.claimed
        held_epoch = claimed.epoch if claimed is not None and claimed.state is ClaimState.HELD else None
        current = (view for view in request.views if view.id.topic_id not in self._retired)
        unchecked = [view for view in current if view.leader_epoch != held_epoch]
        found = find_diverged(self.catalog, unchecked)
        if request.role not in (Role.IMPORT, Role.MIRROR):
            found = find_lost_markers(self.bucket, self.catalog, unchecked) | found
        names = {view.id: f"{view.name} from offset {found[view.id]}" for view in request.views if view.id in found}
        if found and request.role is Role.IMPORT:
            raise StartRefused(
                f"{self.bucket.url} has different records than these directories at the same offsets: "
                f"{', '.join(names.values())}. Import them under another prefix (--remote), with another --state"
            )
        # A log that has missed a run of this host, or has served without the bucket, is repaired. Otherwise, the bucket
        # may be the wrong one.
        unclaimed = unclaimed_first_appends(self.catalog)
        last_run = next((claim for claim in reversed(claims) if claim.topics), None)
        own_epoch = -1 if last_run is None or is_foreign(last_run, request.identity.holder) else last_run.epoch
        current_logs = (view for view in request.views if view.id in found and view.leader_epoch >= own_epoch)
        is_explained = all(unclaimed.get(view.id, view.log_end) < view.log_end for view in current_logs)
        if not (is_explained or request.role is Role.MIRROR or request.may_take_over):
            raise WrongStartOptions(
                f"{self.bucket.url} has different records than the local log at the same offsets: "
                f"{', '.join(names.values())}. Only one version can be kept. To keep the bucket's records and "
                "quarantine the local ones",
                ["--take-over"],
            )
        for view in request.views if request.may_take_over and held_epoch is None else ():
            if (reused := find_reused_below_log_start(self.catalog, view)) is not None:
                raise WrongStartOptions(
                    f"cannot take over {self.bucket.url}: the local log of {view.name} starts at offset "
                    f"{view.log_start}, which would delete another owner's records from offset {reused} on. After "
                    "you have moved the data and state directories away",
                    ["--recover", "--take-over"],
                )
        return found

    # --- archive and claims ------------------------------------------------------------------------------------------
    def _load_archive_id(self, found: Archive | None, request: OpenRequest) -> Archive:
        """Adopt the bucket's archive id for a new catalog, or create one."""
        offered = self.catalog.get(OFFERED_ARCHIVE_ID)
        known = request.archive_id is not None  # the registry's id has matched; only the catalog was lost
        if not known and (found is None or str(found.archive_id) != offered):
            check_empty(self.bucket, found, request)
        if found is None:
            self._check_foreign_segments()
            found = self._create_archive(offered)
        self.catalog.put(ARCHIVE_ID, str(found.archive_id))
        return found

    def _check_foreign_segments(self) -> None:
        """Raise StartRefused if existing segments cannot be continued, before the bucket or the catalog is changed."""
        if next(list_topics(self.bucket), None) is not None:
            with closing(Catalog.open(IN_MEMORY)) as scratch:
                claims = read_claims(self.bucket, self.catalog)
                replace(self, catalog=scratch)._create_loader(claims, self._list_heads()).load_all()

    def _create_archive(self, offered: str | None) -> Archive:
        """Save the id before writing it, so that the archive is still recognized as ours after a crash in between."""
        offer = Uuid(os.urandom(16)) if offered is None else Uuid.parse(offered)
        self.catalog.put(OFFERED_ARCHIVE_ID, str(offer))
        archive = Archive(archive_id=offer, created_ms=self.clock.now_ms())
        return create_archive(self.bucket.store, self.bucket.keys, archive)

    # --- topics and segments -----------------------------------------------------------------------------------------
    def _list_heads(self) -> HeadListing:
        return HeadListing.of(self.bucket.keys, self.bucket.store.list(self.bucket.keys.partitions_folder))

    def _load_partitions(
        self, request: OpenRequest, claims: list[OwnerClaim], metadata: _BucketMetadata
    ) -> tuple[list[LoadedPartition], HeadPlan]:
        """Load the bucket's partitions into the catalog, and plan which heads to write."""
        catalog, listing, is_known = self.catalog, metadata.heads, metadata.are_partitions_known
        tiered = [view for view in request.views if view.settings.remote_storage_enable]
        written = catalog.heads.written()
        unchanged = find_unchanged(self.bucket.keys, listing, written.values())
        latest_starts = self._find_latest_starts(request, claims)
        loader = self._create_loader(claims, listing, partial(self._check_head, written, latest_starts), request)
        self._corrected_heads, self._corrupt_heads = loader.corrected_heads, loader.corrupt_heads
        if has_holes := _has_holes(catalog, tiered):
            catalog.check_integrity()
        if is_known and not has_holes and self._is_last_writer(claims, request, listing, unchanged):
            changed = {*written, *latest_starts} - unchanged.keys()
            changed_keys = [key for key in listing.heads if key.part in changed]
            parts = loader.load_new({view.id: view.name.topic for view in tiered}, changed_keys)
            must_fence = catalog.get(HEADS_EPOCH) != catalog.get(HELD_EPOCH)
        else:
            parts = loader.load_all()
            must_fence = bool(claims or listing.heads)
        self._lower_end_offsets(parts)
        if request.role is not Role.MIRROR:
            self._continue_after_purges(tiered)
        # This must follow the load, because a partition's row implies that its remote end offset is known.
        catalog.ensure_partitions((view.id, view.name.topic, view.settings.tierd_delete_delay_ms) for view in tiered)
        claimed = [claim.epoch for claim in claims]
        plan = plan_heads(catalog, listing, unchanged, tiered, must_fence=must_fence, claimed=claimed)
        return parts, replace(plan, known={**plan.known, **self._corrected_heads})

    def _create_loader(
        self,
        claims: Sequence[OwnerClaim],
        listing: HeadListing,
        correct: Callable[[Head], Head] = lambda head: head,
        request: OpenRequest | None = None,
    ) -> BucketLoader:
        local = None
        if request is not None and request.role is not Role.IMPORT and self.pages is not None:
            local = {view.id: [(0, view.log_start), (view.local_start, view.log_end)] for view in request.views}
        now_ms = partial(server_time_ms, self.bucket.store, self.clock)
        return BucketLoader(
            bucket=self.bucket,
            catalog=self.catalog,
            partitions=PartitionLoader(self.bucket, self.catalog, now_ms, read_epoch_checkpoint, self.is_read_only),
            claims=claims,
            listing=listing,
            correct_head=correct,
            local=local,
            on_progress=self.on_progress,
        )

    def _with_pages[T](self, work: Callable[[], T]) -> T:
        return work() if self.pages is None else self.pages.read(work)

    def _find_latest_starts(self, request: OpenRequest, claims: Sequence[OwnerClaim]) -> dict[PartitionId, int]:
        """Return the log start offsets of the logs that the bucket's last run has closed cleanly."""
        last_run = self._find_last_run(claims, request)
        if last_run is None or not request.host.is_clean or request.claimed is not None:
            return {}
        if is_foreign(last_run, request.identity.holder) or unclaimed_first_appends(self.catalog):
            return {}
        return {view.id: view.log_start for view in request.views if view.leader_epoch == last_run.epoch}

    def _find_last_run(self, claims: Sequence[OwnerClaim], request: OpenRequest) -> OwnerClaim | None:
        """Return the newest claim that can have written. This run's fence has not, unless it has recovered the WAL."""
        has_fenced_last_run = len(claims) > 1 and is_own_fence(claims[-1], request)
        if has_fenced_last_run and self.recovered is None:
            return claims[-2]
        return claims[-1] if claims else None

    def _check_head(
        self, written: Mapping[PartitionId, StoredHead], latest_starts: Mapping[PartitionId, int], head: Head
    ) -> Head:
        part = PartitionId(head.topic_id, head.partition)
        start = latest_starts.get(part)
        if start is not None and (row := self.catalog.partition(part)) is not None:
            start = max(start, row.log_start or 0)
        return correct_head(head, written[part].head if part in written else None, start)

    def _lower_end_offsets(self, parts: Iterable[LoadedPartition]) -> None:
        """Lower each remote end offset that only a superseded segment had raised, so that uploads continue there."""
        catalog = self.catalog
        for loaded in (loaded for loaded in parts if loaded.superseded):
            part = loaded.superseded[0].remote.part
            if (row := catalog.partition(part)) is None or row.copied_to is None:
                continue
            gaps = (*(stop for _, stop in catalog.gaps.spans(part)), *(gap.stop for gap in catalog.dropped.of(part)))
            end = max(0, row.log_start or 0, *gaps, *(last.remote.next_base for last in loaded.authoritative[-1:]))
            if end < row.copied_to <= max(segment.remote.next_base for segment in loaded.superseded):
                catalog.rewind(part, end)

    def _continue_after_purges(self, views: Iterable[PartitionView]) -> None:
        """A head may record a purged range after its last segment. New records must not get those offsets."""
        local_ends = {view.id: view.log_end for view in views}
        for row in self.catalog.partitions():
            purged_to = max((stop for _, stop in self.catalog.purged.spans(row.part)), default=0)
            if local_ends.get(row.part, 0) <= (row.copied_to or 0) < purged_to:
                self.catalog.set_copied_to(row.part, purged_to)

    def _is_last_writer(
        self,
        claims: list[OwnerClaim],
        request: OpenRequest,
        listing: HeadListing,
        unchanged: Mapping[PartitionId, StoredHead],
    ) -> bool:
        """Return whether this catalog made the bucket's latest writes. That is not so for a stale copy or backup."""
        held, last_run = self.catalog.get(HELD_EPOCH), self._find_last_run(claims, request)
        if held is None or last_run is None or last_run.epoch != int(held):
            return False
        if is_foreign(last_run, request.identity.holder):
            return False
        others = (key for key in listing.heads if key.part not in unchanged)
        latest = heapq.nlargest(_LATEST_HEADS, others, key=lambda key: listing.heads[key].modified_ms)
        written_ms = int(self.catalog.get(HEADS_MS) or 0)
        return all(self.bucket.transfers.map(lambda key: self._is_head_known(key, written_ms), latest))

    def _is_head_known(self, key: HeadKey, written_ms: int) -> bool:
        """Return whether the head at *key* is no newer than this catalog. A corrupt head is assumed to be newer."""
        try:
            place = key.topic, key.topic_id, key.partition
            stored = read_head(self.bucket.store, self.bucket.keys, *place, omits=lambda page: True)
        except CorruptFile:
            return False
        return stored is None or stored.head.updated_ms <= written_ms

    def _load_topics(self, local: Collection[Uuid] | None = None, *, promotes: bool = False) -> dict[Uuid, StoredTopic]:
        """Load all topic files, and return them.

        A topic that is not among the *local* ones is refreshed: its owner may have changed it since an earlier load.
        """

        keys = list_topic_keys(self.bucket.store, self.bucket.keys)
        files = list(filter(None, self.bucket.transfers.map(self._read_topic_file, keys)))
        self._retired.update(find_retired(files, local or (), promotes=promotes))

        def load(file: TopicFile) -> StoredTopic:
            is_local = file.topic_id in (local or ()) and file.topic_id not in self._retired
            is_outdated = file.retired_ms is not None or (file.mirror_config is not None) != self.is_mirror
            if file.mirror_config is not None and (self.is_mirror or is_local):
                file = replace(file, config=file.mirror_config, adopted=False)
            topic = TopicState(
                topic=file.topic,
                topic_id=file.topic_id,
                partitions=file.partitions,
                config=dict(file.config),
                created_ms=file.created_ms,
                deleted_ms=file.deleted_ms,
                adopted=file.adopted,
                revisions=dict(file.revisions),
            )
            self.catalog.load_topic_file(topic, refresh=local is not None and not is_local)
            if is_local and is_outdated:  # after a promotion, or a crash while the topic was being retired
                self.catalog.mark_topic_dirty(topic.topic_id)
            return StoredTopic(topic, file.epoch)

        return {stored.state.topic_id: stored for stored in self.bucket.transfers.map(load, files)}

    def _read_topic_file(self, key: TopicFileKey) -> TopicFile | None:
        """Return None if the file was deleted meanwhile or is corrupt. One bad file must not prevent startup."""
        try:
            return read_topic(self.bucket.store, self.bucket.keys, key.topic, key.topic_id)
        except CorruptFile as error:
            log.error("a topic file is corrupt; using the registry's settings: %s", error)
            if not isinstance(error, NewerFormat):
                self.catalog.mark_topic_dirty(key.topic_id)
            return None

    def _resolve_interrupted(self, superseded: Collection[Uuid]) -> None:
        """Resolve the uploads that a crash interrupted, except those known to be committed but *superseded*."""
        started = self.catalog.in_state(CopyState.COPY_STARTED)
        unresolved = [row for row in started if row.remote.segment_id not in superseded]
        resolve = partial(resolve_interrupted_upload, self.bucket, self.catalog, self.clock, settle_ms=self.settle_ms)
        self.bucket.transfers.map(resolve, unresolved)


def _is_resumed(request: OpenRequest) -> bool:
    """Return whether only the tierer restarts, in a run that holds its claim."""
    return request.claimed is not None and request.claimed.state is ClaimState.HELD


def _knows_partitions(
    catalog: Catalog, request: OpenRequest, with_folders: set[Uuid], files: Mapping[Uuid, StoredTopic]
) -> bool:
    """Return whether this host knows all topics and partitions. No head may show a later one's first uploads yet."""
    counts = {topic.topic_id: topic.partitions for topic in request.topics}
    known = {*counts, *(row.part.topic_id for row in catalog.partitions())}
    is_grown = (file.state.partitions > counts[topic_id] for topic_id, file in files.items() if topic_id in counts)
    return with_folders <= known and not any(is_grown)


def _has_holes(catalog: Catalog, views: Iterable[PartitionView]) -> bool:
    """Return whether the catalog lacks uploaded offsets that no gap explains. The bucket may have their segments."""
    rows = {row.part: row for row in catalog.partitions()}
    for view in views:
        if (row := rows.get(view.id)) is None:
            continue
        expected = max(view.log_start, row.log_start or 0), row.copied_to or 0
        gaps = (*list_accepted_gaps(catalog, view.id), *catalog.never_uploaded.spans(view.id), *view.lost)
        if uncovered([*catalog.list_spans(view.id), *gaps], *expected):
            return True
    return False


def _to_version(file: StoredGroupBackup | None) -> GroupVersion:
    return NO_VERSION if file is None else GroupVersion.of_file(file.epoch, file.revision)


def _to_head_repair(stored: StoredHead) -> Repair:
    return Repair(RepairKind.REWRITE_HEAD, stored.head.topic, stored.head.topic_id, stored.head.partition)


def recover_topics(catalog: Catalog, partition_counts: Mapping[Uuid, int] = MappingProxyType({})) -> list[TopicState]:
    """Return all topics of the bucket, including deleted ones, with all partitions that any owner has created.

    A topic without a topic file is marked as adopted, so that its lost settings default to unlimited retention.
    """
    topics = {  # the count in a topic file may be corrupt, and the broker creates every partition
        topic.topic_id: replace(
            topic, partitions=min(max(topic.partitions, partition_counts.get(topic.topic_id, 0)), MAX_PARTITIONS)
        )
        for topic in catalog.topics()
    }
    for row in catalog.partitions():
        topic_id = row.part.topic_id
        known = topics.get(topic_id) or TopicState(
            topic=row.topic, topic_id=topic_id, partitions=0, config={}, created_ms=0, adopted=True
        )
        topics[topic_id] = replace(known, partitions=max(known.partitions, row.part.partition + 1))
    return list(topics.values())
