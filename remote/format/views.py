"""Who owns the bucket, and what it holds of each partition.

The tierer, the child process that accesses the bucket, reports these read-only values to the broker.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.clock import format_utc
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.base.offset_ranges import PendingGap, uncovered
from tierd.base.text import printable
from tierd.remote.format.rewrites import NO_REWRITES, RewriteState


# --- Describes which Kafka hosts still have offsets that the bucket lacks.
# In watch mode, tierd keeps a hard link, called a pin, to each of the broker's segments until it is uploaded.
class HoldState(StrEnum):
    """What a node reports about missing offsets. The values appear in JSON output."""

    STABLE = "stable"
    """It has stable pins, which it uploads without any action by the operator."""
    UNCONFIRMED = "unconfirmed"
    """It has pins that the cluster has not confirmed as committed, or that may be of another history."""
    UNLISTED = "unlisted"
    """It holds more ranges than its report lists, so it may have these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GapHolder:
    """A node whose pins have the offsets [start, stop), which are missing from the bucket."""

    node: int
    host: str
    start: int
    stop: int
    state: HoldState
    reported_ms: int
    stale: bool
    """Whether the node has stopped reporting. It may no longer exist."""


def describe_holders(start: int, stop: int, holders: Sequence[GapHolder]) -> str:
    """Describe who has the missing offsets [start, stop), and which of them no node has."""
    parts = [_describe_holder(holder) for holder in holders]
    unheld = uncovered(((holder.start, holder.stop) for holder in holders), start, stop)
    return "; ".join([*parts, *(f"no node reports offsets {first} to {end - 1}" for first, end in unheld)])


def _describe_holder(holder: GapHolder) -> str:
    node, offsets = f"node {holder.node} ({printable(holder.host)})", f"offsets {holder.start} to {holder.stop - 1}"
    if holder.state is HoldState.UNLISTED:
        text = f"{node} has more pinned ranges than it reports, and may hold {offsets}"
    elif holder.state is HoldState.UNCONFIRMED:
        text = f"{node} holds {offsets} in pins that are unconfirmed or stranded (see `tierd gaps vouch`)"
    else:
        text = f"{node} holds {offsets} in its pins" + ("" if holder.stale else " and will upload them")
    if holder.stale:
        text += f", but has not reported since {_format_time(holder.reported_ms)}: check that its tierd is running"
    return text


def _format_time(at_ms: int) -> str:
    try:
        return format_utc(at_ms)
    except OverflowError, ValueError, OSError:
        return "an invalid time"


# --- The first offset of a leader epoch, as manifests, heads and the status have it.
@dataclass(frozen=True, slots=True)
class EpochStart:
    epoch: int
    start: int


# --- The states of the claim and of each partition.
class ClaimState(StrEnum):
    """Whether this process may write to the bucket (PROTOCOLS.md, "Claims and fencing")."""

    HELD = "held"
    PENDING = "pending"
    LOST = "lost"
    NONE = "none"
    """No claim is needed, because the bucket is opened read-only."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The epoch of this daemon run, and whether its claim (fencing record) allows it to write to the bucket."""

    state: ClaimState
    epoch: int
    detail: str = ""
    """Why the claim is pending or lost."""
    is_outdated: bool = False
    """Whether it is lost only because the bucket has later state than this host. The next startup repairs that."""
    awaits_bucket: bool = field(default=False, compare=False)
    """Whether it is pending because the bucket is unavailable."""

    def describe_state(self) -> str:
        """Say why a claim that is not held prevents a write. "Lost" would suggest another owner of an outdated host."""
        return "this host is older than the bucket" if self.is_outdated else f"the claim on the bucket is {self.state}"


@dataclass(frozen=True, slots=True)
class CorruptSegment:
    """A local segment that cannot be uploaded because it is corrupt."""

    base: int
    is_misnumbered: bool
    """Whether a batch has a wrong base offset. Consumers detect any other corruption by its CRC."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RemotePartition:
    """A partition's state in the bucket. Its committed segments cover offsets [start, copied_to)."""

    id: PartitionId
    start: int | None
    """The first committed offset, or None if no segment is committed."""
    copied_to: int | None
    """The end offset of the last committed segment, even after retention has deleted it. None if there was none."""
    log_start: int | None
    """The log start offset in the partition's head, or None if there is no head."""
    size_bytes: int
    leader_epoch: int | None
    """The highest leader epoch in the committed segments."""
    deleting_bytes: int = 0
    rewrites: RewriteState = NO_REWRITES
    lost: tuple[tuple[int, int], ...] = ()
    """The ranges [start, stop) that were uploaded, but are missing from the bucket."""
    rotten_head: str | None = None
    """The error if the partition's head is corrupt. None once the head has been rewritten."""
    holders: tuple[GapHolder, ...] = ()
    """In a bucket of watch mode, the nodes whose pins have offsets that are in `lost`."""
    accepted: tuple[tuple[int, int], ...] = ()
    """The gaps that an operator has accepted."""
    never_uploaded: tuple[tuple[int, int], ...] = ()
    """The ranges that the head records as lost before their upload. The host may have forgotten them."""
    corrupt_segment: CorruptSegment | None = None
    purged: tuple[tuple[int, int], ...] = ()
    """The parts of `accepted` that an application had consumed and purged. They are no loss."""
    is_loading: bool = False
    """Whether its writer has yet to load older segments, of which some may turn out to be lost."""


class WaitReason(StrEnum):
    """Why a segment is waiting. The values appear in JSON output, and `remedies.NEXT_STEPS` has their remedies."""

    ACTIVE = "active"
    UNFLUSHED = "unflushed"
    OPEN_TRANSACTION = "pinned"
    CLEANING = "cleaning"
    LAG = "lag"
    COPYING = "copying"
    QUOTA = "quota"
    HUNG = "hung"
    RETRYING = "retrying"
    CLAIM = "claim"
    UNTIERED = "untiered"
    INTERNAL = "internal"
    PAUSED = "paused"
    UNKNOWN = "unknown"
    LOADING = "loading"
    LOST = "lost"
    READ_ONLY = "read-only"
    DUE = "due"
    CLOCK = "clock"
    BEHIND = "behind"
    SOURCE = "source"
    PURGE_CHECK = "purge check"
    WAL = "wal"


@dataclass(frozen=True, slots=True)
class Waiting:
    """The reason why the next closed segment is not being uploaded."""

    reason: WaitReason
    detail: str
    awaits_bucket: bool = field(default=False, compare=False)
    """Whether an outage of the bucket, if there is one, is the cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteStatus:
    """A partition's upload status as the tierer reports it: what the bucket has, and why the next upload is waiting."""

    remote: RemotePartition
    oldest_uncopied_ms: int | None
    waiting: Waiting | None
    oldest_unarchived_ms: int | None = None
    """The age of the oldest record that is not in the bucket. Unlike `oldest_uncopied_ms`, it includes Kafka's active
    segment in watch mode."""
    accepted_gaps: tuple[tuple[int, int], ...] = ()
    """The ranges [start, stop) that the bucket lacks for good: accepted losses, and offsets dropped before upload."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedPartition:
    """A partition that is served only from the bucket, with offsets [log_start, log_end)."""

    remote: RemotePartition
    """Here, `lost` lists the ranges above the log start offset that no object covers."""
    log_start: int
    readable_to: int
    """The end offset of the last remaining segment. Anything uploaded beyond it no longer exists."""
    log_end: int
    epochs: tuple[EpochStart, ...]
    """The leader epochs and their start offsets, from the newest segment."""
    kept_from: int | None = None
    """See `Head.kept_from`."""
    open_from: int | None = None
    """The first offset of the oldest transaction whose end marker is not in the bucket, or None if there is none."""
    awaited: tuple[PendingGap, ...] = ()
    """The missing ranges whose loss is not accepted yet, so that they may still be uploaded or put back."""

    @property
    def last_stable(self) -> int:
        """A transaction that is open at a gap at the end counts as aborted, once that gap is no longer awaited."""
        is_awaited = any(gap.stop > self.readable_to for gap in self.awaited)
        if self.open_from is None or (self.readable_to < self.log_end and not is_awaited):
            return self.log_end
        return min(max(self.open_from, self.log_start), self.log_end)


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedTopic:
    """A topic that is served from the bucket."""

    name: str
    """The name that clients use. It includes the topic id if a newer topic has the same name."""
    topic_id: Uuid
    created_ms: int
    config: Mapping[str, str]
    partitions: tuple[ArchivedPartition, ...]
    """Indexed by partition number."""
    ended_ms: int | None = None
    """A time by which it was deleted or replaced, if its topic file or one of its heads records that."""

    @property
    def original_name(self) -> str:
        """The name that the topic had in its cluster."""
        may_have_suffix = self.name[-ID_CHARS - 1 : -ID_CHARS] == "."  # formatting the id is slow
        return self.name.removesuffix(f".{self.topic_id}") if may_have_suffix else self.name


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicOrigin:
    """What the bucket or its local cache knows about a topic that the broker's topic database had lost, apart from its
    settings."""

    created_ms: int
    adopted: bool
    partitions: int
