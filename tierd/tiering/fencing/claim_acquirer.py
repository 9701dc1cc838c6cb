"""Writes this run's claim at startup. `ownership.py` explains the whole rule and defines its terms.

A claim publishes the run's first appends, and readers then ignore every segment of an earlier run that extends past
them. So this must never happen: an earlier owner counts a segment as uploaded and deletes its local copy, while the new
claim hides that segment because the listing missed it. Each attempt therefore has these steps:

1. Reconcile (`bucket_reconciler.py`): read the claims, refuse a bucket that this run may not have (`owner_check.py`),
   and list the segments.
2. Choose the epoch and the first appends, and save them in the catalog (`run_record.py`).
3. If another writer may have been active during the listing, the epoch skips unclaimed ones, or the write-ahead log
   (WAL) needs recovery, write a fence and return to step 1, which leads to the next epoch (`claim_policy.py` decides).
   Records that only the WAL has are uploaded under the fence's epoch.
4. Otherwise write the claim. If another run has taken the epoch, return to step 1.

A start after a clean shutdown passes these steps once, and any other twice. If the process dies between a fence and its
claim, the fence has hidden nothing, and the next startup writes another if it needs one.

If the bucket stays unavailable (`claim_policy.py`), a takeover, recovery or promotion fails, and so does the start of
a host that has seen another owner. Any other run starts with a *pending* claim and serves clients. Its epoch and first
appends are then fixed, because its logs have records with them. The exception is the *waiting* partitions, which are
not served until the bucket shows where they end. The attempts continue in the background until one of these applies:

    The bucket turns out to have                         The claim is        The daemon
    another holder, or anything that a startup refuses   lost                closes its listeners
    this holder's claim, with this epoch or a later one  lost and outdated   repeats its startup
    this holder's records beyond a first append          lost and outdated   repeats its startup
    other state that is later than this host's           lost and outdated   repeats its startup
    none of these                                        held                begins to upload

The startup is repeated because an outdated host must be repaired before clients connect.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused
from tierd.base.futures import consume_exception
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.reader.catalog.catalog import OTHER_OWNER
from tierd.reader.catalog.segment_loader import server_time_ms
from tierd.reader.wal.mirror_section_reader import add_coverage, build_source_files, find_coverage, find_sections
from tierd.reader.wal.tail import WalTail
from tierd.remote.crc import crc32c
from tierd.remote.errors import (
    ClaimLost,
    ConditionalWritesRejected,
    EpochTaken,
    KeyMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
)
from tierd.remote.format import claims
from tierd.remote.format.failures import BUCKET_ERRORS, is_unavailability
from tierd.remote.format.node_reports import amend_node
from tierd.remote.format.views import Claim, ClaimState
from tierd.remote.format.wal.objects import WAL_RECORD, WalRecord
from tierd.remote.format.wal.sections import MirrorSections
from tierd.remote.object_keys import WAL_START
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.fencing.claim_policy import (
    ClaimRetries,
    find_claim_conflict,
    find_epoch_still_owned,
    find_late_repair,
    needs_fence,
    needs_restart_fence,
    pending_detail,
    skips_epochs,
)
from tierd.tiering.interface.options import OpenRequest, Role
from tierd.tiering.interface.repairs import Repair
from tierd.tiering.startup.bucket_reconciler import HEADS_EPOCH, ArchiveMissing, BucketReconciler, Reconciliation
from tierd.tiering.startup.owner_check import save_claim, was_wal_enabled
from tierd.tiering.startup.run_record import (
    Run,
    build_claim,
    is_own_fence,
    list_damaged_logs,
    load_run,
    new_run,
    partitions_with_unknown_end,
    record_unclaimed,
    remember_unclaimed,
    resolve_waiting_partitions,
    save_run,
)

log = logging.getLogger(__name__)

_MAX_CLAIM_WRITES = 6
_MAX_WAL_FAILURES = 5
"""A recovery ends after this many consecutive attempts that have uploaded nothing."""
_TRANSIENT = (RemoteUnavailable, NotFound, PreconditionFailed)
_NO_EVIDENCE_OF_OWNER = (*BUCKET_ERRORS, EpochTaken, ArchiveMissing, ConditionalWritesRejected)
"""Errors after which a pending claim stays pending. After EpochTaken, the next attempt finds the other owner."""


@dataclass(frozen=True, slots=True)
class ClaimResult:
    claim: Claim
    run: Run
    reconciliation: Reconciliation | None
    """What the bucket contains. None unless the claim is held."""
    repairs: tuple[Repair, ...] = ()
    """The corrections from comparing the local state with the bucket. While pending, those that need no bucket."""


class ClaimAcquirer:
    """Writes this run's claim. Event loop only; requests run in threads.

    `acquire` returns the initial result. If that is pending, *on_result* receives the final one later.
    """

    def __init__(
        self,
        reconciler: BucketReconciler,
        request: OpenRequest,
        views: Mapping[PartitionId, PartitionView],
        retries: ClaimRetries,
        recover_wal: Callable[[Reconciliation], None],
        on_result: Callable[[ClaimResult], None],
    ) -> None:
        """*views* are the local logs, which change while a claim is pending.

        *recover_wal* uploads what only the WAL has as segments.
        """
        self._reconciler = reconciler
        self._bucket = reconciler.bucket
        self._catalog = reconciler.catalog
        self._request = request
        self._views = views
        self._retries = retries
        self._options = retries.options
        self._recover_wal = recover_wal
        self._on_result = on_result
        self._local_repairs: tuple[Repair, ...] = ()
        """The repairs that the broker applies if the claim is pending."""
        self._logs_behind_wal: set[PartitionId] = set()
        """The local logs that a reconciliation has found to lack or contradict the WAL."""
        self._background: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    # --- at startup ---------------------------------------------------------------------------------------------------
    async def acquire(self) -> ClaimResult:
        """Claim the bucket, or return a pending claim if it stays unavailable. Raises StartRefused.

        A takeover, recovery or promotion cannot proceed without the bucket, so it raises RemoteUnavailable instead.
        """
        if self._request.claimed is not None:
            return await self._resume(self._request.claimed)
        remember_unclaimed(self._catalog, self._request.identity.incarnation, self._request.local_epoch)
        for _ in range(_MAX_CLAIM_WRITES):
            result = await self._attempt_at_startup()
            if result is not None:
                return result
        raise StartRefused(
            f"cannot claim {self._bucket.url}: other tierd instances keep claiming it; stop them, or use "
            "another prefix in --remote"
        )

    async def _attempt_at_startup(self) -> ClaimResult | None:
        """Reconcile, and write one fence or claim. Return None if another attempt must follow."""
        reconciling = await self._reconcile_and_recover_wal()
        if not reconciling.done():
            return await self._start_without_bucket(reconciling)
        found = reconciling.result()

        run = new_run(self._catalog, self._request, found.claims, repairs=found.repairs)
        may_have_other_writer = needs_fence(run.epoch, found.claims, self._request)
        is_fence = may_have_other_writer or needs_restart_fence(found, self._catalog, self._request)

        write = self._write_fence if is_fence else self._write_claim
        writing = self._spawn(write(run, found))
        is_recovery = self._request.continues_from_bucket or bool(self._logs_behind_wal)
        if not await self._retries.wait_for(writing, limits_retries=not is_recovery):
            writing.cancel()  # its request may still take effect
            self._local_repairs = self._reconciler.compare_locally(self._request)
            # The broker gets only the local repairs with a pending claim, so the first appends must need no others.
            can_keep_run = not is_fence and find_late_repair(found, self._views, applied=self._local_repairs) is None
            if can_keep_run:
                return self._return_pending(run, self._start_deciding(run, reconciling))
            return await self._start_without_bucket(self._start_reconciling())
        try:
            writing.result()
        except EpochTaken as conflict:
            log.warning("another tierd claimed the bucket at the same time; retrying", extra={"detail": str(conflict)})
            return None

        if not is_fence:
            return self._record_held(run, found)
        if may_have_other_writer:
            await self._wait_after_fence()
        return None

    async def _reconcile_and_recover_wal(self) -> asyncio.Task[Reconciliation]:
        """Return the task of a reconciliation. It is done, unless the bucket is unavailable.

        If the WAL has more than this host and this run's fence has stopped its writer, recover it and reconcile again.
        """
        delays_s = self._retries.iter_delays_s()
        failures = 0
        uploaded_ends: dict[PartitionId, int] = {}
        while True:
            reconciling = self._start_reconciling()
            if not await self._retries.wait_for(reconciling):
                return reconciling
            found = reconciling.result()
            self._logs_behind_wal.update(found.wal.lacking)
            can_recover_now = found.wal.needs_recovery and is_own_fence(found.newest, self._request)
            if not can_recover_now:
                return reconciling
            ends = {part: stored.end for part, stored in found.wal.lacking.items()}
            if ends != uploaded_ends:
                uploaded_ends = ends
                delays_s = self._retries.iter_delays_s()
                failures = 0
            try:
                await self._retries.blocking(partial(self._recover_wal, found))  # its requests have their own timeouts
            except ClaimLost as error:
                message = f"another tierd took over {self._bucket.url} during the recovery: {error}"
                raise StartRefused(message) from error
            except _TRANSIENT as error:
                failures += 1
                if failures == _MAX_WAL_FAILURES or isinstance(error, KeyMissing):
                    cause = f"{printable(str(error))}; start again to continue"
                    message = f"cannot recover the write-ahead log of {self._bucket.url}: {cause}"
                    raise RemoteUnavailable(message) from error
                self._retries.record_failure(error)
                await self._retries.pause(next(delays_s))
            else:
                self._reconciler.recovered = found

    async def _wait_after_fence(self) -> None:
        """Wait until the fenced owner can no longer reuse an ownership check that passed before the fence."""
        await asyncio.sleep(self._options.fence_wait_ms / 1000)

    async def _start_without_bucket(self, reconciling: asyncio.Future[Reconciliation]) -> ClaimResult:
        """Begin a run from the local state alone. Raise RemoteUnavailable if it could not serve clients."""
        is_promotion = self._request.role is Role.PROMOTION
        takes_over = self._request.continues_from_bucket or is_promotion
        other_owner = self._catalog.get(OTHER_OWNER)
        if takes_over or other_owner:
            reconciling.cancel()
            await asyncio.gather(reconciling, return_exceptions=True)
            error = self._retries.last_error
            cause = "" if error is None else f": {printable(str(error))}"
            action = "promote the mirror of" if is_promotion else "take over"
            if not takes_over:
                action, cause = "serve without", f"{cause}; it had another owner when last reached: {other_owner}"
            raise RemoteUnavailable(f"cannot {action} {self._bucket.url}: the bucket is unreachable{cause}")

        self._local_repairs = self._reconciler.compare_locally(self._request)
        waiting = set(partitions_with_unknown_end(self._catalog, self._request))
        waiting |= {view.id for view in self._request.views if view.id in self._logs_behind_wal}
        had_wal = was_wal_enabled(self._catalog)
        waiting |= list_damaged_logs(self._request, self._local_repairs, had_wal=had_wal)
        run = new_run(
            self._catalog,
            self._request,
            claims=(),
            waiting=sorted(waiting),
            repairs=self._local_repairs,
            reserves_fence=not self._request.host.is_clean,
        )
        return self._return_pending(run, self._start_deciding(run, reconciling))

    async def _resume(self, claimed: Claim) -> ClaimResult:
        """Continue the same run after only the tierer process was restarted. *claimed* is the broker's last state."""
        run = load_run(self._catalog, self._request.identity.incarnation)
        if run is None:  # the catalog was lost meanwhile
            run = new_run(self._catalog, self._request, claims=())
            run = replace(run, epoch=claimed.epoch, held=claimed.state is ClaimState.HELD)
            save_run(self._catalog, run)
        if claimed.state is ClaimState.LOST:
            return ClaimResult(claimed, run, reconciliation=None)
        if not run.held:
            record_unclaimed(self._catalog, run)  # the request has the logs as this run has extended them
            self._local_repairs = self._reconciler.compare_locally(self._request)
        deciding = self._start_deciding(run, self._start_reconciling())
        if await self._retries.wait_for(deciding):
            return deciding.result()
        return self._return_pending(run, deciding)

    # --- for a run that already serves clients ------------------------------------------------------------------------
    def _return_pending(self, run: Run, deciding: asyncio.Future[ClaimResult]) -> ClaimResult:
        """Return a pending claim now, and report the result of *deciding* later."""
        self._background = asyncio.ensure_future(self._report_when_decided(run, deciding))
        self._background.add_done_callback(_raise_unexpected)
        error = self._retries.last_error
        url = self._bucket.url
        detail = f"{url} has not responded yet" if error is None else pending_detail(url, error)
        awaits_bucket = error is None or is_unavailability(error)
        claim = Claim(state=ClaimState.PENDING, epoch=run.epoch, detail=detail, awaits_bucket=awaits_bucket)
        return ClaimResult(claim, run, reconciliation=None, repairs=self._local_repairs)

    async def _report_when_decided(self, run: Run, deciding: asyncio.Future[ClaimResult]) -> None:
        """Starts over if the disk is too full to record the result."""
        while True:
            try:
                self._on_result(await deciding)
            except DiskFull as error:
                self._retries.record_failure(error)
            else:
                return
            await asyncio.sleep(self._options.retry_ms / 1000)
            deciding = self._start_deciding(run, self._start_reconciling())

    async def _retry_until_decided(self, run: Run, reconciling: asyncio.Future[Reconciliation]) -> ClaimResult:
        """Retry until the claim is held or lost. Every attempt uses this run's epoch and first appends."""
        delays_s = self._retries.iter_delays_s()
        while True:
            try:
                return await self._decide(run, await reconciling)
            except _NO_EVIDENCE_OF_OWNER as error:  # first, because two of these are kinds of StartRefused
                self._retries.record_failure(error)
            except StartRefused as refused:
                return _lost(run, str(refused))
            await self._retries.pause(next(delays_s))
            reconciling = self._start_reconciling()

    async def _decide(self, run: Run, found: Reconciliation) -> ClaimResult:
        """Claim the run's epoch if nothing in the bucket contradicts what the run has served."""
        if run.waiting:
            run = resolve_waiting_partitions(run, self._catalog, self._request, found.repairs)

        newest = found.newest
        conflict = find_claim_conflict(run, found, self._catalog, self._request)
        if conflict is not None:
            has_same_holder = newest is not None and not claims.is_foreign(newest, self._request.identity.holder)
            # A run that has held its claim was fenced since. One that has not was started from outdated directories.
            return _lost(run, conflict, is_outdated=has_same_holder and not run.held)

        if not run.held:
            restart_reason = self._explain_restart(run, found)
            if restart_reason is not None:
                # Without this write, a bucket that can only be read would cause one restart after another.
                await self._write_fence(run, found)
                return _lost(run, restart_reason, is_outdated=True)

        if newest is not None and skips_epochs(run.epoch, newest):
            await self._write_fence(replace(run, epoch=run.epoch - 1), found)
            await self._wait_after_fence()
            return await self._decide(run, await self._start_reconciling())

        await self._write_claim(run, found)
        return self._record_held(run, found)

    def _explain_restart(self, run: Run, found: Reconciliation) -> str | None:
        """Return why the daemon must repeat its startup before it can claim the bucket, or None."""
        if found.wal.needs_recovery:
            return "the write-ahead log has later records than this host"
        late_repair = find_late_repair(found, self._views, applied=self._local_repairs, waiting=run.waiting)
        if late_repair is not None:
            return f"the bucket has later state of {late_repair.topic or 'the ACLs and quotas'}"
        has_epoch_for_fence = found.newest is None or skips_epochs(run.epoch, found.newest)
        if not has_epoch_for_fence and needs_restart_fence(found, self._catalog, self._request):
            return "a run that this host does not know may still be writing"
        return None

    # --- writing ------------------------------------------------------------------------------------------------------
    async def _write_fence(self, run: Run, found: Reconciliation) -> None:
        """Claim the run's epoch without first appends. Raise EpochTaken if another claim has followed *found*."""
        if _is_written(run, found):
            return
        fence = build_claim(replace(run, topics=()), self._request, self._reconciler.clock.now_ms())
        fence = replace(fence, writes_wal=False)

        def write() -> None:
            # A fence can skip epochs, and its conditional write detects only a claim of its own epoch.
            _require_no_later_claim(self._bucket, found, run.epoch)
            claims.put_claim(self._bucket.store, self._bucket.keys, fence)

        await self._retry_write(write, found)

    async def _write_claim(self, run: Run, found: Reconciliation) -> None:
        """Claim the run's epoch with its first appends. Raise EpochTaken if another run has claimed that epoch."""
        if _is_written(run, found):
            return
        claim = self._build_claim(run, found)

        def write() -> None:
            may_have_waited = self._retries.last_error is not None
            if may_have_waited:  # meanwhile, another run's fence may have skipped this epoch
                _require_no_later_claim(self._bucket, found, run.epoch)
            store_mirror_documents(self._bucket, found.wal.tail)
            if claim.writes_wal and found.wal.tail.record is None:
                _create_wal_record(self._bucket, server_time_ms(self._bucket.store, self._reconciler.clock))
            claims.put_claim(self._bucket.store, self._bucket.keys, claim)

        await self._retry_write(write, found)

    def _build_claim(self, run: Run, found: Reconciliation) -> claims.OwnerClaim:
        claim = build_claim(run, self._request, self._reconciler.clock.now_ms())
        if self._request.role is Role.IMPORT:
            return replace(claim, writes_wal=False)
        writes_wal = self._options.remote.wal_interval_ms is not None
        return replace(claim, wal_last=found.wal.tail.last, writes_wal=writes_wal)

    async def _retry_write(self, write: Callable[[], None], found: Reconciliation) -> None:
        owned_epoch = find_epoch_still_owned(found, self._catalog, self._request)
        await self._retries.run(write, retried=(*_TRANSIENT, RequestRefused), owned_epoch=owned_epoch)

    def _record_held(self, run: Run, found: Reconciliation) -> ClaimResult:
        """Record in the catalog that the claim is in the bucket."""
        self._catalog.heads.mark_dirty(found.heads.outdated)  # first: the next startup trusts a run that is held
        self._catalog.put(HEADS_EPOCH, str(run.epoch))
        if not run.held:
            save_claim(self._catalog, self._build_claim(run, found))
        held_run = replace(run, held=True)
        save_run(self._catalog, held_run)
        claim = Claim(state=ClaimState.HELD, epoch=run.epoch)
        return ClaimResult(claim, held_run, reconciliation=found, repairs=found.repairs)

    # --- tasks --------------------------------------------------------------------------------------------------------
    def _start_reconciling(self) -> asyncio.Task[Reconciliation]:
        return self._spawn(self._retries.run(lambda: self._reconciler.run(self._request), retried=_TRANSIENT))

    def _start_deciding(self, run: Run, reconciling: asyncio.Future[Reconciliation]) -> asyncio.Task[ClaimResult]:
        return self._spawn(self._retry_until_decided(run, reconciling))

    def _spawn[Result](self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(consume_exception)  # a startup that is cancelled does not read the result
        return task

    async def close(self) -> None:
        tasks = [*self._tasks] if self._background is None else [self._background, *self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _is_written(run: Run, found: Reconciliation) -> bool:
    """Return whether the newest claim is this one, as after a lost response or a restart of the tierer."""
    newest = found.newest
    return newest is not None and newest.epoch == run.epoch and newest.incarnation == run.incarnation


def _require_no_later_claim(bucket: Bucket, found: Reconciliation, own_epoch: int) -> None:
    """Raise EpochTaken if an epoch other than *own_epoch* has been claimed since the reconciliation."""
    newest_epoch = None if found.newest is None else found.newest.epoch
    later_epochs = claims.list_claimed_epochs(bucket.store, bucket.keys, after=newest_epoch)
    other_epochs = [epoch for epoch in later_epochs if epoch != own_epoch]
    if other_epochs:
        raise EpochTaken(other_epochs[-1], "claimed while this run was waiting")


def _create_wal_record(bucket: Bucket, now_ms: int) -> None:
    """Create the WAL record, unless it exists.

    It precedes the claim, so that readers notice a WAL that has disappeared. The writer replaces a corrupt one.
    """
    record = WalRecord(first=WAL_START, created_ms=now_ms)
    with suppress(PreconditionFailed):
        WAL_RECORD.put(bucket.store, bucket.keys.wal_record, record, if_none_match=True)


def _lost(run: Run, detail: str, *, is_outdated: bool = False) -> ClaimResult:
    claim = Claim(state=ClaimState.LOST, epoch=run.epoch, detail=detail, is_outdated=is_outdated)
    return ClaimResult(claim, run, reconciliation=None)


def _raise_unexpected(task: asyncio.Task[None]) -> None:
    """Pass an unexpected exception to the loop's handler, so that the claim does not stay pending unnoticed."""
    if not task.cancelled():
        task.result()


# --- Stores a mirror's sections of the write-ahead log as ordinary objects, so that the WAL object is not needed for
# them.
#
# Blocking and idempotent. The functions raise the bucket's errors and CorruptFile.
def store_mirror_documents(bucket: Bucket, tail: WalTail) -> None:
    """Store what the previous run has left, if it was a mirror. Call this before the first node report."""
    if (sections := find_sections(tail)) is None:
        return
    store_source_files(bucket, sections)
    coverage = find_coverage(sections, tail.stored_ms)
    amend_node(bucket.store, bucket.keys, sections.coverage.node, lambda report: add_coverage(report, coverage))


def store_source_files(bucket: Bucket, sections: MirrorSections) -> None:
    for key, raw in build_source_files(bucket, sections).items():
        bucket.store.put(key, raw, crc32c=crc32c(raw), if_none_match=True)
