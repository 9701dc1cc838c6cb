"""Claims: the fencing records that decide which run of the daemon may write to the bucket (LAYOUT.md, "Claims and
fencing").

An epoch is claimed once, by creating `tierd/owner/<epoch>.json`. A claim of a higher epoch fences the run. A new run
may succeed a claim of the same holder, but refuses to start if the newest claim has another holder.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost, ClaimMissing, EpochTaken, NotFound, PreconditionFailed
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import Keys, OwnerKey, WalPosition
from tierd.remote.store import ObjectStore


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
    epoch: int
    incarnation: Id
    """A random id for each start of the daemon."""
    holder: ClaimHolder
    host: str
    claimed_ms: int
    topics: tuple[TopicStart, ...] = field(default=())
    """Every topic in the registry or the bucket, including offline ones."""
    mirror: bool = False
    """Whether the run is in mirror mode. A claim without it after one with it is a promotion."""
    records_unverified: bool = False
    """Whether the run is a mirror that records an unverified range where compaction may have removed a tombstone."""
    wal_last: WalPosition | None = None
    """The last WAL object that the run has found, or `WAL_START`. None in a fence, and from release 0.2.0."""
    writes_wal: bool | None = None
    """Whether the run may write WAL objects, so that its successor must fence it first. None from release 0.2.0."""

    def first_append(self, part: PartitionId) -> int | None:
        """Return the offset of this run's first append to a partition, or None if the claim does not list the topic."""
        firsts = self._first_appends_by_topic.get(part.topic_id)
        return None if firsts is None else firsts.get(part.partition, 0)

    @cached_property
    def _first_appends_by_topic(self) -> Mapping[Uuid, Mapping[int, int]]:
        """The offsets of this run's first appends, by topic id and partition. The index is needed because
        `first_append` is called for every partition in the bucket."""
        return {topic.topic_id: topic.first_append for topic in self.topics}

    def describe(self) -> str:
        """Describe the holder and time of the claim for messages."""
        when = format_utc(self.claimed_ms)
        return f"epoch {self.epoch}, host {self.host}, directory {self.holder.directory_id}, at {when}"


CLAIM = DocumentCodec(OwnerClaim)


def next_epoch(claimed: Iterable[int], own_last: int | None, local: Iterable[int]) -> int:
    """Return the epoch after all those in the bucket's claims, this state directory and the local checkpoints."""
    known = [*claimed, *local, -1 if own_last is None else own_last]
    return 1 + max(known)


def is_foreign(claim: OwnerClaim, holder: ClaimHolder) -> bool:
    """Return whether *claim* was made by another data directory, which includes a copy of this one."""
    return claim.holder != holder


def list_runs_ignoring_wal(claims: Iterable[OwnerClaim]) -> list[OwnerClaim]:
    """Return the claims of release 0.2.0 that are not fences. *claims* are consecutive, and oldest first.

    Its recovery lists only the topics that have a segment or a head, and so possibly none.
    """
    runs, fenced_by = [], None
    for claim in claims:
        is_earlier_release = claim.wal_last is None and claim.writes_wal is None
        if is_earlier_release and (claim.topics or claim.incarnation == fenced_by):
            runs.append(claim)
        fenced_by = claim.incarnation
    return runs


def list_claimed_epochs(store: ObjectStore, keys: Keys, after: int | None = None) -> list[int]:
    """Return the claimed epochs above *after*, in ascending order."""
    start_after = None if after is None else keys.owner(after)
    parsed = (keys.parse(info.key) for info in store.list(keys.owner_folder, start_after=start_after))
    return sorted(key.epoch for key in parsed if isinstance(key, OwnerKey) and (after is None or key.epoch > after))


def read_claim(store: ObjectStore, keys: Keys, epoch: int) -> OwnerClaim | None:
    """Return the claim (fencing record) on *epoch* from the bucket, or None if there is none."""
    try:
        return CLAIM.get(store, keys.owner(epoch))[0]
    except NotFound:
        return None


def read_newest_claim(store: ObjectStore, keys: Keys) -> OwnerClaim | None:
    """Return the current claim, or None if the bucket was never claimed."""
    for epoch in reversed(list_claimed_epochs(store, keys)):
        claim = read_claim(store, keys, epoch)
        if claim is not None:
            return claim
    return None


def check_not_fenced(store: ObjectStore, keys: Keys, epoch: int, *, must_exist: bool = False) -> None:
    """Raise ClaimLost if a later epoch is claimed. With *must_exist*, raise ClaimMissing if *epoch* is not claimed.

    This costs one LIST. Call it before each batch of evictions or deletions, and before each compare-and-swap.
    """
    found = list_claimed_epochs(store, keys, after=epoch - 1 if epoch else None)
    if must_exist and not found and read_claim(store, keys, epoch) is None:
        raise ClaimMissing(f"the claim {keys.owner(epoch)} has been deleted from the bucket")
    if later := [claimed for claimed in found if claimed > epoch]:
        claim = read_claim(store, keys, later[-1])
        raise ClaimLost(f"the bucket is claimed by {claim.describe() if claim else f'epoch {later[-1]}'}")


def put_claim(store: ObjectStore, keys: Keys, claim: OwnerClaim) -> None:
    """Claim an epoch. This is idempotent for the same incarnation.

    Raise EpochTaken if another run has claimed it. The caller should then check the newest claim and try the next
    epoch.
    """
    key = keys.owner(claim.epoch)
    try:
        CLAIM.put(store, key, claim, if_none_match=True)
    except PreconditionFailed as taken:
        other = read_claim(store, keys, claim.epoch)
        if other is None or other.incarnation != claim.incarnation:
            raise EpochTaken(
                claim.epoch, "its claim was just deleted" if other is None else other.describe()
            ) from taken
