"""What the parts of the tierer share: the bucket, the catalog, the broker's views, the claim. Loop thread only."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from typing import TypeVar

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.state_files import PAUSED
from tierd.remote import owner
from tierd.remote.errors import ClaimLost
from tierd.remote.failures import Operation, error_text, printable
from tierd.remote.heads import Head
from tierd.remote.open import Bucket
from tierd.remote.view import Claim, ClaimState, RemotePartition
from tierd.storage.view import PartitionView
from tierd.tiering.catalog import Catalog
from tierd.tiering.clockguard import ClockGuard
from tierd.tiering.failure_tracker import FailureTracker
from tierd.tiering.losses import Losses
from tierd.tiering.options import TiererOptions
from tierd.tiering.pausing import Pause, read_pause
from tierd.tiering.ports import LocalTier
from tierd.tiering.refusals import Refusals
from tierd.tiering.runs import Run

log = logging.getLogger(__name__)

Result = TypeVar("Result")

COMMIT_WITHIN_MS = 1_000
"""A commit goes without a LIST of its own when one that began so recently showed the bucket as ours."""

UNCLAIMED = Claim(state=ClaimState.PENDING, epoch=0, detail="not opened yet")


def pending_detail(url: str, error: BaseException) -> str:
    return f"cannot claim {url}: {printable(error_text(error))}"


@dataclass(slots=True)
class TierState:
    options: TiererOptions
    clock: Clock
    bucket: Bucket
    catalog: Catalog
    local: LocalTier
    threads: Executor
    """For blocking calls; never for the parts of an upload, whose callers wait here."""
    guard: ClockGuard
    losses: Losses
    forget: Callable[[Uuid], None] = lambda _: None
    """Drops what is cached of a segment."""
    views: dict[PartitionId, PartitionView] = field(default_factory=dict)
    claim: Claim = UNCLAIMED
    run: Run | None = None
    stopping: bool = False
    rotten: dict[PartitionId, str] = field(default_factory=dict)
    """Partitions whose head in the bucket does not parse, and why."""
    owned_ms: int | None = None
    """Monotonic time at which the last LIST began that showed the bucket as ours."""
    ownership_error: str | None = None
    """Why the last ownership check failed; None after a successful one."""
    full_bucket_epoch: int | None = None
    """While the claim is pending only because the bucket is full: the epoch of this catalog's previous run."""
    failures: FailureTracker = field(default_factory=FailureTracker)
    refusals: Refusals = field(init=False)
    paused: Pause | None = field(init=False)
    """Nothing is copied while there is one; `tierd pause` and `resume`."""
    node: int | None = None
    """The Kafka broker beside which this runs (watch mode)."""
    notes: tuple[str, ...] = ()
    """What the start has found missing in the bucket's server, in sentences."""
    set_there: tuple[str, ...] = ()
    """What the last look has found set on the bucket that would hurt, in sentences."""

    def __post_init__(self) -> None:
        self.refusals = Refusals(self.catalog)
        self.failures.add_source(self.refusals.failures)
        self.paused = read_pause(self.options.state_dir / PAUSED)

    async def blocking(self, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self.threads, work)

    @property
    def held(self) -> bool:
        return self.claim.state is ClaimState.HELD

    def now_ms(self) -> int:
        """The bucket's clock, for the ages of what lies there; ours before its first answer."""
        server_ms = self.bucket.store.now_ms()
        return self.clock.now_ms() if server_ms is None else server_ms

    def partition_failed(self, operation: Operation, error: BaseException, part: PartitionId) -> None:
        """Record a failed attempt under the key *part*."""
        view, row = self.views.get(part), self.catalog.partition(part)
        topic = view.name.topic if view is not None else row.topic if row is not None else str(part.topic_id)
        self.failures.failed(operation, error, part, topic=topic, partition=part.partition)

    def claim_failed(self, error: BaseException, full_bucket_epoch: int | None = None) -> None:
        """An attempt to claim or enter the bucket failed. A pending claim shows *error* as its detail."""
        self.full_bucket_epoch = full_bucket_epoch
        self.failures.failed(Operation.CLAIM, error)
        if self.claim.state is ClaimState.PENDING and self.run is not None:  # before that, `open` reports it
            self.set_claim(replace(self.claim, detail=pending_detail(self.bucket.url, error)))

    @property
    def why_not_owned(self) -> str:
        """Why `owned` has just returned False."""
        return self.claim.detail or self.ownership_error or "the bucket does not answer"

    def set_claim(self, claim: Claim) -> None:
        if claim.state is not ClaimState.PENDING:
            self.failures.succeeded(Operation.CLAIM)
        if claim != self.claim:
            self.claim = claim
            self.local.claim_changed(claim)

    def lose(self, detail: str, part: PartitionId) -> None:
        """Met while writing of *part*: another run has the bucket, nothing is written there from now on."""
        self._lose_all(detail)

    def _lose_all(self, detail: str) -> None:
        self.set_claim(Claim(state=ClaimState.LOST, epoch=self.claim.epoch, detail=detail))

    def epoch_of(self, part: PartitionId) -> int:
        """The leader epoch under which segments, head and topic file are written."""
        return self.claim.epoch

    def checked_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """In a thread: what is written in the place of *old*, when the catalog comes to *new*."""
        return new

    def looks_after(self, part: PartitionId) -> bool:
        """Whether what lies in the bucket of *part* is for this tierer to judge."""
        return True

    def is_begun(self, view: PartitionView) -> bool:
        """Whether its log has begun in this run, behind what the bucket has: before, it may be of another history."""
        return self.held and view.leader_epoch == self.claim.epoch

    def require_committing(self, part: PartitionId, epoch: int) -> None:
        """In a thread, right before a manifest of *part* that was begun under *epoch*: as `require_owned`."""
        self.require_owned(COMMIT_WITHIN_MS)

    def require_owned(self, within_ms: int = 0) -> None:
        """In a thread: one LIST of later claims, none when the last good one began less than *within_ms* ago.

        Raises ClaimLost, RemoteUnavailable, CorruptFile (a later claim that cannot be read).
        """
        begun_ms = self.clock.monotonic_ms()
        if self.owned_ms is not None and begun_ms - self.owned_ms < within_ms:
            return
        owner.require_newest(self.bucket.store, self.bucket.keys, self.claim.epoch)
        self.owned_ms = begun_ms

    async def owned(self, within_ms: int = 0) -> bool:
        """Ask the bucket whether we still have it (`require_owned`); False when not, or when it does not answer.

        Before each batch of evictions, deletes, heads and topic files, and now and then when there are none.
        """
        if not self.held:
            return False
        try:
            await self.blocking(lambda: self.require_owned(within_ms))
        except ClaimLost as lost:
            self._lose_all(str(lost))
        except TierdError as error:  # includes a later claim that cannot be read: nothing is written meanwhile
            if not isinstance(error, RemoteUnavailable):
                log.error("cannot verify bucket ownership: %s", error)
            self.ownership_error = f"cannot verify bucket ownership: {printable(str(error))}"
            self.failures.failed(Operation.CLAIM, error)
            return False
        self.ownership_error = None
        self.failures.succeeded(Operation.CLAIM)
        return self.held

    def name_of(self, part: PartitionId) -> str:
        """Topic and partition, as people know it."""
        view = self.views.get(part)
        if view is not None:
            return str(view.name)
        row = self.catalog.partition(part)
        return str(part) if row is None else f"{row.topic}-{part.partition}"

    def tell(self, part: PartitionId) -> None:
        """Tell the broker what the bucket has of *part* now."""
        self.local.remote_changed(self.remote(part))

    def remote(self, part: PartitionId) -> RemotePartition:
        now = self.catalog.remote_partition(part)
        return replace(now, lost=self.losses.ranges(part), rotten_head=self.rotten.get(part))
