"""The objects that say whose archive a prefix is: the claims of its owners, its id, and the cut of a promotion."""

from base64 import b64decode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost, ClaimMissing, EpochTaken, PreconditionFailed, WrongBucket
from tierd.remote.features.server import describe_backend
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.object_keys import Keys, OwnerKey, WalPosition
from tierd.remote.store import ObjectStore


# --- Claims: the objects `tierd/owner/<epoch>.json` that decide which run of the daemon may write to the bucket.
# `tierd/tiering/fencing/ownership.py` explains the whole rule and defines its terms. LAYOUT.md has the format.
#
# Two runs must never both believe that they have claimed one epoch. `put_claim` therefore creates the object only if it
# does not exist. That write also fails if its own earlier attempt has succeeded and the response was lost, so the
# incarnation in the stored claim decides who has won.
#
# Keys sort by epoch, so one LIST that starts at a run's own claim shows whether that still exists and is the newest.
@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimHolder:
    """The data directory and host that made a claim. A copy has a new inode, and a moved disk a new machine id."""

    directory_id: str
    machine_id: str
    inode: int
    """The inode of the first data directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicStart:
    """The offsets at which a run started to append to a topic's partitions."""

    topic: str
    topic_id: Id
    first_append: Mapping[int, int]
    """The offset of the run's first append, by partition. A partition that is not listed starts at 0."""


@dataclass(frozen=True, kw_only=True)
class OwnerClaim:
    """A claim as it is stored. The field names are part of the format."""

    epoch: int
    incarnation: Id
    """A random id for each start of the daemon."""
    holder: ClaimHolder
    host: str
    claimed_ms: int
    topics: tuple[TopicStart, ...] = field(default=())
    """Every topic in the registry or the bucket, including offline ones. Empty in a fence and from an import."""
    mirror: bool = False
    """Whether the run is in mirror mode. A claim without it after one with it is a promotion."""
    records_unverified: bool = False
    """Whether the run is a mirror that records an unverified range where compaction may have removed a tombstone."""
    wal_last: WalPosition | None = None
    """The last WAL object that the run has found, or `WAL_START`. None in a fence, and from release 0.2.0."""
    writes_wal: bool | None = None
    """Whether the run may write WAL objects. None from release 0.2.0."""

    @property
    def is_fence(self) -> bool:
        """Whether the claim only stops earlier runs, as that of an import does too.

        The final claim of a daemon without topics has `wal_last`, even if it writes no WAL.
        """
        return not self.topics and self.wal_last is None

    def first_append(self, part: PartitionId) -> int | None:
        """Return the offset of this run's first append to a partition, or None if the claim does not list the topic."""
        offsets = self._first_appends_by_topic.get(part.topic_id)
        if offsets is None:
            return None
        return offsets.get(part.partition, 0)

    @cached_property
    def _first_appends_by_topic(self) -> Mapping[Uuid, Mapping[int, int]]:
        """The offsets of this run's first appends, by topic id and partition. The index is needed because
        `first_append` is called for every partition in the bucket."""
        return {topic.topic_id: topic.first_append for topic in self.topics}

    def describe(self) -> str:
        """Describe the holder and time of the claim for messages."""
        when = format_utc(self.claimed_ms)
        return f"host {self.host}, directory {self.holder.directory_id}, at {when}, epoch {self.epoch}"


CLAIM = DocumentCodec(OwnerClaim)


def next_epoch(claimed: Iterable[int], own_last: int | None, local: Iterable[int]) -> int:
    """Return the epoch after all those in the bucket's claims, this state directory and the local checkpoints."""
    last_saved = -1 if own_last is None else own_last
    return 1 + max([*claimed, *local, last_saved])


def is_foreign(claim: OwnerClaim, holder: ClaimHolder) -> bool:
    """Return whether *claim* was made by another data directory or machine, which includes a copy of this one."""
    return claim.holder != holder


def is_mirror_run(claims: Iterable[OwnerClaim], epoch: int) -> bool:
    """Return whether the run of *epoch* is in mirror mode.

    A copy of a live bucket may lack the run's claim. The mode is then that of the previous run.
    """
    runs = [claim for claim in claims if claim.epoch == epoch or (claim.epoch < epoch and not claim.is_fence)]
    return bool(runs) and max(runs, key=lambda claim: claim.epoch).mirror


def list_runs_ignoring_wal(claims: Iterable[OwnerClaim]) -> list[OwnerClaim]:
    """Return the claims of release 0.2.0 that are not fences. *claims* are consecutive, and oldest first.

    Its recovery lists only the topics that have a segment or a head, and so possibly none.
    """
    runs = []
    previous_incarnation = None
    for claim in claims:
        is_earlier_release = claim.wal_last is None and claim.writes_wal is None
        follows_own_fence = claim.incarnation == previous_incarnation
        is_fence = not claim.topics and not follows_own_fence
        if is_earlier_release and not is_fence:
            runs.append(claim)
        previous_incarnation = claim.incarnation
    return runs


def list_claimed_epochs(store: ObjectStore, keys: Keys, after: int | None = None) -> list[int]:
    """Return the claimed epochs above *after*, in ascending order."""
    start_after = None if after is None else keys.owner(after)
    epochs = []
    for info in store.list(keys.owner_folder, start_after=start_after):
        key = keys.parse(info.key)
        if not isinstance(key, OwnerKey):
            continue
        if after is None or key.epoch > after:
            epochs.append(key.epoch)
    return sorted(epochs)


def read_claim(store: ObjectStore, keys: Keys, epoch: int) -> OwnerClaim | None:
    """Return the claim (fencing record) on *epoch* from the bucket, or None if there is none."""
    return CLAIM.now(store, keys.owner(epoch))[0]


def read_newest_claim(store: ObjectStore, keys: Keys) -> OwnerClaim | None:
    """Return the current claim, or None if the bucket was never claimed."""
    for epoch in reversed(list_claimed_epochs(store, keys)):
        claim = read_claim(store, keys, epoch)
        if claim is not None:
            return claim
    return None


def check_not_fenced(store: ObjectStore, keys: Keys, epoch: int, *, must_exist: bool = False) -> None:
    """Raise ClaimLost if a later epoch is claimed. With *must_exist*, raise ClaimMissing if *epoch* is not claimed.

    This is the ownership check. It costs one LIST if it passes.
    """
    epoch_before = None if epoch == 0 else epoch - 1
    own_and_later = list_claimed_epochs(store, keys, after=epoch_before)
    if must_exist and not own_and_later:
        is_deleted = read_claim(store, keys, epoch) is None  # an empty listing alone does not suspend the run
        if is_deleted:
            raise ClaimMissing(f"the claim {keys.owner(epoch)} has been deleted from the bucket")
    newest_epoch = max(own_and_later, default=epoch)
    if newest_epoch > epoch:
        newest = read_claim(store, keys, newest_epoch)
        owner = f"epoch {newest_epoch}" if newest is None else newest.describe()
        raise ClaimLost(f"the bucket is claimed by {owner}")


def put_claim(store: ObjectStore, keys: Keys, claim: OwnerClaim) -> None:
    """Claim an epoch. This is idempotent for the same incarnation.

    Raise EpochTaken if another run has claimed it. The caller should then check the newest claim and try the next
    epoch.
    """
    key = keys.owner(claim.epoch)
    try:
        CLAIM.put(store, key, claim, if_none_match=True)
    except PreconditionFailed as taken:
        stored = read_claim(store, keys, claim.epoch)
        if stored is None:
            raise EpochTaken(claim.epoch, "its claim was just deleted") from taken
        is_own_earlier_attempt = stored.incarnation == claim.incarnation
        if not is_own_earlier_attempt:
            raise EpochTaken(claim.epoch, stored.describe()) from taken


# --- The cut at which own mode has continued the archive of a Kafka cluster, stored as `tierd/cut.json`.
# It is written once, when the records after the cut are in their displaced topics, and before any log is truncated. An
# interrupted promotion continues from it on any host. `tierd/recovery/promotion/procedure.py` explains the rule.
@dataclass(frozen=True, slots=True, kw_only=True)
class TruncatedLog:
    """A partition that had offsets after the cut, in the bucket or on the mirror's disk."""

    topic: str
    topic_id: Id
    partition: int
    end: int
    kept_segments: tuple[Id, ...] = ()
    """The segments whose records after `end` are in the displaced topic, so that they can be deleted."""
    has_losses: bool = False
    """Whether the bucket lacks records that the mirror's disk may have."""

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedTopic:
    topic: str
    topic_id: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class CutRecord:
    time_ms: int
    topics: tuple[TopicStart, ...]
    """Where each log continues."""
    truncated: tuple[TruncatedLog, ...] = ()
    ended_topics: tuple[EndedTopic, ...] = ()
    """The topics that did not exist at the cut. They stay in the bucket, but are not served."""
    groups: str | None = None
    """The group offsets at the cut: a group file in Base64."""
    notes: tuple[str, ...] = ()
    """What the operator must know about the cut."""

    @property
    def group_file(self) -> bytes | None:
        return None if self.groups is None else b64decode(self.groups)


CUT_RECORD = DocumentCodec(CutRecord)


def read_cut_record(store: ObjectStore, keys: Keys) -> CutRecord | None:
    """Raises CorruptFile, NewerFormat, RemoteUnavailable."""
    return CUT_RECORD.now(store, keys.cut_record)[0]


# --- A random id for each bucket prefix. The state directory stores it too, so a mismatch reveals a wrong bucket.
@dataclass(frozen=True, slots=True, kw_only=True)
class Archive:
    """The contents of `tierd/archive.json`, which identifies the archive under a bucket prefix by a random id."""

    archive_id: Id
    created_ms: int
    kafka_cluster: str | None = None
    """In watch and mirror mode, the id of the archived Kafka cluster. None if the archive was created in own mode."""


ARCHIVE = DocumentCodec(Archive)


def read_archive(store: ObjectStore, keys: Keys) -> Archive | None:
    """Read `tierd/archive.json`. Return None if it is missing: the prefix is new, or was written by Aiven's plugin."""
    return ARCHIVE.now(store, keys.archive)[0]


def create_archive(store: ObjectStore, keys: Keys, archive: Archive) -> Archive:
    """Store *archive* and return it, or return the existing one if another writer created it first."""
    try:
        ARCHIVE.put(store, keys.archive, archive, if_none_match=True)
    except PreconditionFailed:
        return ARCHIVE.get(store, keys.archive)[0]
    return archive


def check_archive(found: Archive | None, known: Uuid | None, where: str) -> None:
    """Raise WrongBucket if the bucket's archive id is not the one in the state directory.

    *known* is None for a new state directory. The caller then decides whether to use an existing archive.
    """
    if known is None or (found is not None and found.archive_id == known):
        return
    actual = "no archive" if found is None else f"archive {found.archive_id}"
    may_be_unmounted = found is None and describe_backend(where).may_be_unmounted
    remedy = "check --remote, and that its file system is mounted" if may_be_unmounted else "check --remote"
    problem = f"{where} holds {actual}, but the state directory belongs to archive {known}"
    raise WrongBucket(f"{problem}: {remedy}", may_pass=may_be_unmounted)
