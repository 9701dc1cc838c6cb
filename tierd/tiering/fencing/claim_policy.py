"""The decisions of `claim_acquirer.py`: whether a fence must precede a claim, and whether a pending claim is lost.

`ownership.py` explains the whole rule and defines its terms. These functions write nothing and send no
request. They judge a `Reconciliation`, which is what one pass over the bucket has found, and the catalog after it.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.reader.catalog.catalog import HELD_EPOCH, Catalog
from tierd.remote.errors import BucketFull
from tierd.remote.format.claims import OwnerClaim, is_foreign
from tierd.remote.format.failures import error_text, is_permanent
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.storage.view import PartitionView
from tierd.tiering.interface.options import OpenRequest, Role, TiererOptions
from tierd.tiering.interface.repairs import RULES, Deadline, Repair, RepairKind
from tierd.tiering.startup.run_record import Run, build_claim, is_own_fence

if TYPE_CHECKING:
    from tierd.tiering.startup.bucket_reconciler import Reconciliation

log = logging.getLogger(__name__)


def skips_epochs(epoch: int, newest: OwnerClaim) -> bool:
    """Return whether unclaimed epochs lie between the *newest* claim and *epoch*, as after starts without the bucket.

    Another run could claim one of those, and a conditional write of *epoch* would not notice. So a claim with first
    appends must directly follow the newest one, and a fence closes the distance first.
    """
    return epoch > newest.epoch + 1


def needs_fence(epoch: int, claims: Sequence[OwnerClaim], request: OpenRequest) -> bool:
    """Return whether a fence and a new listing must precede the claim of *epoch*. *claims* are oldest first.

    First appends exclude every segment that the listing has missed, so no other writer may be active during it.
    """
    if request.role is Role.IMPORT:
        return False  # its claim has no first appends
    if not claims:
        return request.lost_host  # the bucket may be that of watch mode, whose writers make no claims
    newest = claims[-1]
    if skips_epochs(epoch, newest):
        return True
    has_fenced_already = newest.incarnation == request.identity.incarnation
    if has_fenced_already:
        return False
    if request.lost_host:
        return True
    # After an interrupted takeover, the newest claim is this holder's fence, but the wait after it may not have ended.
    last_owner = next((claim for claim in reversed(claims) if claim.topics), newest)
    holder = request.identity.holder
    return is_foreign(last_owner, holder) or is_foreign(newest, holder)


def needs_restart_fence(found: Reconciliation, catalog: Catalog, request: OpenRequest) -> bool:
    """Return whether a restart needs a fence: to recover the write-ahead log, or because the last run may be alive.

    Unless that run has shut down cleanly here, it may be running on the host from which this one was cloned. Such a
    clone is the same holder, so `needs_fence` does not notice it.
    """
    newest = found.newest
    if found.wal.needs_recovery:
        return not is_own_fence(newest, request)
    if newest is None or newest.is_fence:
        return False
    is_restart = newest.incarnation != request.identity.incarnation and not is_foreign(newest, request.identity.holder)
    if not is_restart:
        return False
    has_run_here = _was_held_by_catalog(newest, catalog) and request.local_epoch == newest.epoch
    has_stopped_here = has_run_here and request.host.is_clean
    return not has_stopped_here


def find_claim_conflict(run: Run, found: Reconciliation, catalog: Catalog, request: OpenRequest) -> str | None:
    """Return why a run that already serves clients cannot have the claim, or None if it can.

    The run has started while the bucket was unavailable, or its tierer process has been restarted.
    """
    newest = found.newest
    if newest is not None and newest.incarnation != run.incarnation:
        is_fenced = newest.epoch >= run.epoch
        is_owned_by_other = is_foreign(newest, request.identity.holder) and not request.may_take_over
        if is_fenced or is_owned_by_other:
            return f"the bucket is claimed by {newest.describe()}"
    if run.held:
        return None  # the records beyond its first appends are its own uploads
    claim = build_claim(run, request, now_ms=0)
    for row in catalog.partitions():
        first = claim.first_append(row.part)
        if first is None or row.copied_to is None:
            continue
        would_hide_records = row.copied_to > first
        if would_hide_records:
            name = f"{row.topic}-{row.part.partition}"
            return f"{name}: the bucket has offsets up to {row.copied_to}, but this run started appending at {first}"
    return None


def find_late_repair(
    found: Reconciliation,
    views: Mapping[PartitionId, PartitionView],
    *,
    applied: Collection[Repair],
    waiting: Collection[PartitionId] = (),
) -> Repair | None:
    """Return a repair that the broker cannot apply once it serves clients, or None.

    It has *applied* those that needed no bucket, and has accepted no appends to the *waiting* partitions. *views* are
    its logs as they are now, whereas *found* was compared with those at startup.
    """
    applied_without_state = {replace(repair, state=None) for repair in applied}
    waiting_partitions = set(waiting)
    for repair in found.repairs:
        deadline = RULES[repair.kind].deadline
        if deadline is Deadline.NONE:
            continue
        if replace(repair, state=None) in applied_without_state:
            continue
        if deadline is Deadline.BEFORE_APPENDS and repair.part in waiting_partitions:
            continue
        if _is_log_start_raised(repair, views):  # by this run, as when retention frees a full bucket
            continue
        return repair
    return None


def _is_log_start_raised(repair: Repair, views: Mapping[PartitionId, PartitionView]) -> bool:
    if repair.kind is not RepairKind.RAISE_LOG_START:
        return False
    view = views.get(repair.part)
    return view is not None and view.log_start >= repair.stop


def find_epoch_still_owned(found: Reconciliation, catalog: Catalog, request: OpenRequest) -> int | None:
    """Return the newest claim's epoch if this catalog held it, and the local state is as recent as the bucket's."""
    newest = found.newest
    may_be_outdated = any(repair.kind is not RepairKind.REWRITE_HEAD for repair in found.repairs)
    if newest is None or may_be_outdated or is_foreign(newest, request.identity.holder):
        return None
    return newest.epoch if _was_held_by_catalog(newest, catalog) else None


def _was_held_by_catalog(claim: OwnerClaim, catalog: Catalog) -> bool:
    """Return whether *claim* has the last epoch that this catalog has recorded as held."""
    return catalog.get(HELD_EPOCH) == str(claim.epoch)


# --- Retries the requests of a claim, and decides when the startup stops waiting for them. Event loop only.
# The retries themselves never end. The startup continues without their result, normally with a pending claim
# (`claim_acquirer.py`), as soon as one of these is true:
#
# - The bucket has not responded for the timeout. Any response counts (`ResponseTimer`), so a slow or busy bucket
#   is no failure.
# - So many attempts have failed that the delay before the next one has lasted for the timeout.
# - It has returned only errors that need an operator, such as denied access, for the timeout.
# - It is full.
OnClaimError = Callable[[TierdError, int | None], None]
"""Receives each error. If a full bucket is all that prevents the claim, it also receives the epoch of this catalog's
previous run, which still owns the bucket. Expired segments can be deleted under that epoch to free space."""

_POLL_S = 0.1


@dataclass(eq=False)
class ClaimRetries:
    timer: ResponseTimer
    options: TiererOptions
    blocking: Callable[[Callable[[], object]], Awaitable[object]]
    """Runs a function in a thread."""
    on_error: OnClaimError
    last_error: TierdError | None = None
    """A later success does not clear it."""
    _permanent_since_ms: int | None = None
    _is_waiting_pointless: bool = False
    _paused_since_ms: int | None = None

    async def run[Result](
        self, work: Callable[[], Result], *, retried: tuple[type[TierdError], ...], owned_epoch: int | None = None
    ) -> Result:
        """Run *work* in a thread until it raises none of the *retried* errors. See `OnClaimError` for *owned_epoch*."""
        delays_s = self.iter_delays_s()
        while True:
            try:
                return await self.blocking(work)  # type: ignore[return-value]
            except retried as error:
                self.record_failure(error, owned_epoch)
            await self.pause(next(delays_s))

    async def pause(self, delay_s: float) -> None:
        """Wait before another attempt."""
        self._paused_since_ms = self.timer.clock.monotonic_ms()
        try:
            await asyncio.sleep(delay_s)
        finally:
            self._paused_since_ms = None

    def iter_delays_s(self) -> Iterator[float]:
        for delay_s in Backoff(self.options.retry_ms, 30 * self.options.retry_ms).delays_s():
            yield delay_s * random.uniform(0.5, 1)  # noqa: S311 (jitter)

    def record_failure(self, error: TierdError, owned_epoch: int | None = None) -> None:
        log.warning("cannot claim the bucket yet", extra={"detail": error})
        self.last_error = error
        now_ms = self.timer.clock.monotonic_ms()
        if not is_permanent(error):
            self._permanent_since_ms = None
        elif self._permanent_since_ms is None:
            self._permanent_since_ms = now_ms
        permanent_for_ms = 0 if self._permanent_since_ms is None else now_ms - self._permanent_since_ms
        is_bucket_full = isinstance(error, BucketFull)
        self._is_waiting_pointless = is_bucket_full or permanent_for_ms > self.options.startup_timeout_ms
        self.on_error(error, owned_epoch if is_bucket_full else None)

    async def wait_for[Result](self, work: asyncio.Future[Result], *, limits_retries: bool = False) -> bool:
        """Return True once *work* is done, or False if the startup should continue without it. It is not cancelled.

        With *limits_retries*, work that has failed gets only the timeout, even if some of its requests succeed.
        """
        clock = self.timer.clock
        started_ms = clock.monotonic_ms()
        earlier_error = self.last_error
        while not work.done():
            await asyncio.wait({work}, timeout=_POLL_S)
            if work.done():
                break
            now_ms = clock.monotonic_ms()
            paused_ms = 0 if self._paused_since_ms is None else now_ms - self._paused_since_ms
            is_unresponsive = max(self.timer.elapsed_ms, paused_ms) > self.options.startup_timeout_ms
            is_failing = limits_retries and self.last_error is not earlier_error
            has_waited = now_ms - started_ms > self.options.startup_timeout_ms
            if self._is_waiting_pointless or (has_waited and (is_unresponsive or is_failing)):
                return False
        return True


def pending_detail(url: str, error: BaseException) -> str:
    """Return what the status shows for a claim that is pending because of *error*."""
    return f"cannot claim {url}: {printable(error_text(error))}"


# --- Tells a slow startup from an unresponsive bucket.
class ResponseTimer:
    """Measures how long the calls on `bucket` have waited for a response. Time without a call does not count."""

    def __init__(self, bucket: Bucket, clock: Clock) -> None:
        store = bucket.store if isinstance(bucket.store, MonitoredStore) else MonitoredStore(bucket.store, clock)
        self.bucket = replace(bucket, store=store)
        self.clock = clock
        self._calls = store.calls

    @property
    def elapsed_ms(self) -> int:
        """One call can take many requests, such as retries and the capability probe. Each of their responses counts."""
        responded_ms = self.bucket.transfers.concurrency.responded_ms
        if responded_ms is None:
            return self._calls.silent_ms
        return min(self._calls.silent_ms, self.clock.monotonic_ms() - responded_ms)
