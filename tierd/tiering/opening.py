"""The start of a run at the bucket: whose it is, what it holds beyond the catalog, and our claim on it.

Order (remote/LAYOUT.md, "One writer"): archive id -> claims -> one LIST of every partition's folder -> unsettled
copies -> claim PUT. All of it blocks; `claiming` drives it from the loop and knows what a silent bucket means.
"""

import heapq
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TypeVar

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.remote import owner
from tierd.remote.archive_id import Archive, check_archive, create_archive, read_archive
from tierd.remote.documents import NewerFormat
from tierd.remote.errors import WrongBucket
from tierd.remote.heads import Head, list_heads, read_head
from tierd.remote.keys import HeadKey, TopicFileKey
from tierd.remote.open import Bucket
from tierd.remote.owner import OwnerClaim
from tierd.remote.topics import TopicFile, list_topic_keys, read_topic
from tierd.tiering.catalog import ARCHIVE, HEADS_MS, HELD_EPOCH, Catalog
from tierd.tiering.choice import RunStart
from tierd.tiering.divergence import outside
from tierd.tiering.intake import Found, list_segments
from tierd.tiering.keys import try_keys
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.losses import Losses
from tierd.tiering.options import OpenRequest, TopicState
from tierd.tiering.part_intake import NOTHING_NEW, Faulty, PartIntake, Sorted
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.settling import settle
from tierd.tiering.whose import check_empty, check_owner, topic_folders

log = logging.getLogger(__name__)

Item = TypeVar("Item")
Result = TypeVar("Result")

_THREADS = 8
_OFFERED = "archive_offered"
_LATEST_HEADS = 8
"""So many are looked at: several may have the same time, and servers of one bucket not quite the same clock."""


class ArchiveMissing(WrongBucket):
    """The bucket holds no archive although it should, for example because a file system is not mounted yet."""


@dataclass(slots=True)
class Pulse:
    """When the bucket last answered; written by threads, read by the loop."""

    clock: Clock
    answered_ms: int = field(init=False)

    def __post_init__(self) -> None:
        self.answered_ms = self.clock.monotonic_ms()

    def beat(self) -> None:
        self.answered_ms = self.clock.monotonic_ms()

    @property
    def silent_ms(self) -> int:
        return self.clock.monotonic_ms() - self.answered_ms


@dataclass(frozen=True, slots=True)
class Surveyed:
    """What the bucket says about its owners, and segments that lost against others (to be deleted once we own it)."""

    claims: tuple[OwnerClaim, ...]
    losers: tuple[CatalogSegment, ...]
    outside: tuple[PartitionId, ...] = ()
    """Partitions whose local log has left the bucket's history; what it holds is given up for what the bucket has."""
    newer: tuple[TopicState, ...] = ()
    """Topics whose settings are newer in the bucket than in the registry: that one comes from a backup, or is new."""
    faulty: tuple[Faulty, ...] = ()
    rotten: Mapping[PartitionId, str] = field(default_factory=dict)
    """Partitions whose head does not parse, and why: the manifests alone said what the bucket has of them."""

    @property
    def claimed_ms(self) -> int | None:
        """The latest time of a claim, by its holder's clock."""
        return max((claim.claimed_ms for claim in self.claims), default=None)

    @property
    def newest(self) -> OwnerClaim | None:
        return self.claims[-1] if self.claims else None


@dataclass(slots=True)
class Survey:
    """One look at the bucket. The catalog takes in what it finds; repeating it is fine."""

    bucket: Bucket
    catalog: Catalog
    clock: Clock
    pulse: Pulse
    settle_ms: int
    on_part: Callable[[int, int], None] = lambda done, total: None
    """Told of a look at the whole bucket: partitions done, of how many."""
    _rotten: dict[PartitionId, str] = field(default_factory=dict)

    def everything(self, archive_id: Uuid | None) -> None:
        """Take in all that lies there, whoever owns it. Raises WrongBucket when it is not that archive."""
        check_archive(read_archive(self.bucket.store, self.bucket.keys), archive_id, self.bucket.url)
        if archive_id is not None:
            self.catalog.put(ARCHIVE, str(archive_id))
        self._take_topics()
        self._take_all(self._claims())

    def run(self, request: OpenRequest) -> Surveyed:
        """Raises StartRefused (wrong bucket, foreign claim, an archive that is not ours) or RemoteUnavailable."""
        found = read_archive(self.bucket.store, self.bucket.keys)
        self.pulse.beat()
        known = self.catalog.get(ARCHIVE)
        try:
            check_archive(found, request.archive_id if known is None else Uuid.parse(known), self.bucket.url)
        except WrongBucket as error:
            if found is None:
                raise ArchiveMissing(str(error)) from error
            raise
        claims = self._claims()
        newest = claims[-1] if claims else None
        check_owner(self.bucket, newest, request, self._server_ms)
        if known is None:
            self._take_archive(found, request)
        newer = self._take_topics(request.topics if request.claimed is None else (), request.registry_epoch)
        self._rotten = {}
        parts = self._take_in(request, claims)
        try_keys(self.catalog, self.bucket)
        losers = tuple(row for part in parts for row in part.losers)
        self._settle_started({row.remote.segment_id for row in losers})
        outside = () if request.claimed is not None else self._outside(request)
        faulty = tuple(one for part in parts for one in part.faulty)
        return Surveyed(tuple(claims), losers, outside, newer, faulty, self._rotten)

    def _outside(self, request: OpenRequest) -> tuple[PartitionId, ...]:
        found = outside(self.catalog, request.views)
        names = {view.id: f"{view.name} from offset {found[view.id]}" for view in request.views if view.id in found}
        if found and request.only_copies:
            raise StartRefused(
                f"{self.bucket.url} has other records than these directories: {', '.join(names.values())}. No log can"
                " have both: import them under another prefix (--remote), with another --state"
            )
        if found and not request.recover:
            raise StartRefused(
                f"{self.bucket.url} has other records than this disk: {', '.join(names.values())}."
                " A run that never got the bucket has written here; both were acknowledged, and no log can have both."
                " `tierd serve --take-over` goes on with what the bucket has and sets the local files aside"
            )
        for name in names.values():
            log.warning("local records that the bucket does not know are set aside", extra={"partition": name})
        return tuple(found)

    # --- whose bucket ------------------------------------------------------------------------------------------------
    def _take_archive(self, found: Archive | None, request: OpenRequest) -> None:
        """A new state directory: make the bucket's archive id, or take the one that is there."""
        offered = self.catalog.get(_OFFERED)
        known = request.archive_id is not None  # and it is that one: only the catalog was lost
        if not known and (found is None or str(found.archive_id) != offered):
            check_empty(self.bucket, found, request)
        if found is None:
            found = self._create(offered)
        self.catalog.put(ARCHIVE, str(found.archive_id))

    def _create(self, offered: str | None) -> Archive:
        """The id is noted before it is sent, so that a crash in between does not make our own archive foreign."""
        offer = Uuid(os.urandom(16)) if offered is None else Uuid.parse(offered)
        self.catalog.put(_OFFERED, str(offer))
        return create_archive(
            self.bucket.store, self.bucket.keys, Archive(archive_id=offer, created_ms=self.clock.now_ms())
        )

    def _claims(self) -> list[OwnerClaim]:
        epochs = owner.claimed_epochs(self.bucket.store, self.bucket.keys)
        self.pulse.beat()
        claims = self._all(lambda epoch: owner.read_claim(self.bucket.store, self.bucket.keys, epoch), epochs)
        return [claim for claim in claims if claim is not None]

    # --- what it holds -----------------------------------------------------------------------------------------------
    def _take_in(self, request: OpenRequest, claims: list[OwnerClaim]) -> list[Sorted]:
        tiered = [view for view in request.views if view.settings.remote_storage_enable]
        if self._wrote_last(claims, request):
            parts = self._take_newer(claims, {view.id: view.name.topic for view in tiered})
        else:
            parts = self._take_all(claims)
        # Not before the look is over: a row says that the catalog knows how far the bucket is.
        self.catalog.know_all((view.id, view.name.topic, view.settings.tierd_delete_delay_ms) for view in tiered)
        return parts

    def _wrote_last(self, claims: list[OwnerClaim], request: OpenRequest) -> bool:
        """Whether nobody has written to the bucket since this catalog did: not when it is a copy or from a backup,
        and the run that it tells of went on."""
        held, newest = self.catalog.get(HELD_EPOCH), claims[-1] if claims else None
        if held is None or newest is None or newest.epoch != int(held):
            return False
        if owner.is_foreign(newest, request.identity.holder):
            return False
        heads = self.bucket.store.list(self.bucket.keys.partitions_folder)
        latest = heapq.nlargest(_LATEST_HEADS, heads, key=lambda info: info.modified_ms)
        self.pulse.beat()
        written_ms = int(self.catalog.get(HEADS_MS) or 0)
        return all(self._all(lambda info: self._is_known(info.key, written_ms), latest))

    def _is_known(self, key: str, written_ms: int) -> bool:
        """Whether the catalog was there when the head at *key* was written. One that is no good may say anything."""
        parsed, store = self.bucket.keys.parse(key), self.bucket.store
        if not isinstance(parsed, HeadKey):
            return True
        try:
            stored = read_head(store, self.bucket.keys, parsed.topic, parsed.topic_id, parsed.partition)
        except CorruptFile:
            return False
        return stored is None or stored.head.updated_ms <= written_ms

    def _take_topics(
        self, topics: Iterable[TopicState] = (), registry_epoch: int | None = None
    ) -> tuple[TopicState, ...]:
        """Every topic file; of the *topics* that are known here, the ones that were written later than the registry."""
        told = {topic.topic_id: topic for topic in topics}
        newer = []
        for file in self._all(self._topic_file, list_topic_keys(self.bucket.store, self.bucket.keys)):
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
            self.catalog.take_topic(topic)
            here = told.get(topic.topic_id)
            if here is not None and self._is_newer(topic, file.epoch, here, registry_epoch):
                adopted = here.adopted if topic.adopted is None else topic.adopted
                newer.append(replace(here, config=topic.config, adopted=adopted))
        return tuple(newer)

    def _topic_file(self, key: TopicFileKey) -> TopicFile | None:
        """None when it was swept meanwhile, or does not parse: one such file is no reason to serve no topic at all."""
        try:
            return read_topic(self.bucket.store, self.bucket.keys, key.topic, key.topic_id)
        except CorruptFile as error:
            log.error("a topic file does not parse, what the registry says counts: %s", error)
            if not isinstance(error, NewerFormat):
                self.catalog.touch_topic(key.topic_id)
            return None

    def _is_newer(self, there: TopicState, epoch: int, here: TopicState, registry_epoch: int | None) -> bool:
        """A later run than the registry's last one wrote it; or the same one did, but nothing of ours is on its way."""
        known = self.catalog.topic(here.topic_id)
        made_here = registry_epoch is None and (here.adopted, there.adopted) == (True, False)  # its registry was lost
        same = there.config == here.config and not made_here
        if here.deleted_ms is not None or there.deleted_ms is not None or same or known is None:
            return False
        now, dirty = known
        if now.config != here.config:  # a client has changed them since this run began
            return False
        return registry_epoch is None or epoch > registry_epoch or not dirty

    def _take_newer(self, claims: list[OwnerClaim], here: Mapping[PartitionId, str]) -> list[Sorted]:
        """The last writer was this catalog: only what lies at or behind its last segment can be new."""
        parts = {**here, **{row.part: row.topic for row in self.catalog.partitions()}}
        lost = Losses(self.catalog)
        cut_off = {row.remote.part for row in self.catalog.in_state(CopyState.COPY_STARTED)}
        return self._all(lambda one: self._take_newer_of(*one, claims, lost, one[0] in cut_off), parts.items())

    def _take_newer_of(
        self, part: PartitionId, topic: str, claims: list[OwnerClaim], lost: Losses, is_cut_off: bool
    ) -> Sorted:
        keys = self.bucket.keys
        folder = keys.partition_folder(topic, part.topic_id, part.partition)
        last = self.catalog.last(part)
        start_after = None if last is None else keys.at_base(topic, part.topic_id, part.partition, last.remote.base)
        listed = list_segments(self.bucket.store, keys, folder, start_after)
        faults = {loss.segment_id: loss.why for loss in lost.of(part)}
        known = None if last is None or faults or is_cut_off else last.remote.segment_id
        if known is not None and all(one.name.segment_id == known for one in listed):
            return NOTHING_NEW  # as nearly always: all rows of all partitions need not be read for that
        return self._intake.take(part, listed, None, _runs(claims, part), faults=faults)

    def _take_all(self, claims: list[OwnerClaim]) -> list[Sorted]:
        """Another run wrote since, or the catalog is new: every folder and head."""
        store, keys = self.bucket.store, self.bucket.keys
        log.info("taking in the whole bucket", extra={"url": self.bucket.url})
        heads = dict(self._all(self._head, list_heads(store, keys)))
        folders = self._all(lambda folder: list_segments(store, keys, folder), topic_folders(self.bucket))
        by_part: dict[PartitionId, list[Found]] = {part: [] for part in heads}
        for found in (one for folder in folders for one in folder):
            by_part.setdefault(found.part, []).append(found)
        return self._all(
            lambda one: self._intake.take(
                one[0], one[1], heads.get(one[0]), _runs(claims, one[0]), rotten=one[0] in self._rotten
            ),
            by_part.items(),
            lambda done: self.on_part(done, len(by_part)),
        )

    def _head(self, key: HeadKey) -> tuple[PartitionId, Head | None]:
        """One that does not parse is as none: log start is then what the disk says, or lower, and more is kept."""
        part = PartitionId(key.topic_id, key.partition)
        try:
            stored = read_head(self.bucket.store, self.bucket.keys, key.topic, key.topic_id, key.partition)
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("a head does not parse, the manifests say what the bucket has of its partition: %s", error)
            self._rotten[part] = str(error)
            return part, None
        return part, None if stored is None else stored.head

    @property
    def _intake(self) -> PartIntake:
        return PartIntake(self.bucket, self.catalog, self._server_ms)

    def _server_ms(self) -> int:
        server_ms = self.bucket.store.now_ms()
        return self.clock.now_ms() if server_ms is None else server_ms

    def _settle_started(self, losers: Collection[Uuid]) -> None:
        """A crash left these between their first byte and the catalog's last word: the manifest decides.

        *losers* are committed, but do not count.
        """
        started = self.catalog.in_state(CopyState.COPY_STARTED)
        left = [row for row in started if row.remote.segment_id not in losers]
        self._all(lambda row: settle(self.bucket, self.catalog, self.clock, row, self.settle_ms), left)

    def _all(
        self,
        work: Callable[[Item], Result],
        items: Iterable[Item],
        on_done: Callable[[int], None] = lambda done: None,
    ) -> list[Result]:
        """*work* on every item in a few threads; each answer is a beat of the pulse. *on_done* hears how many there are
        so far."""
        results: list[Result] = []
        with ThreadPoolExecutor(_THREADS, "survey") as pool:
            for result in pool.map(work, items):
                self.pulse.beat()
                results.append(result)
                on_done(len(results))
        return results


def _runs(claims: Iterable[OwnerClaim], part: PartitionId) -> list[RunStart]:
    firsts = [(claim.epoch, claim.first_append(part)) for claim in claims]
    return [RunStart(epoch, first) for epoch, first in firsts if first is not None]
