"""Claims the bucket at startup: writes a record with a new leader epoch, which fences every earlier writer.

The claim is normally held at once. It is pending, and retried in the background, while the bucket is unreachable or
returns errors. It is lost if the bucket turns out to belong to another owner or another archive, or to have later state
than this host. The daemon then starts again, because such repairs must precede serving clients.

A takeover claims twice. The first claim, the fence, lists no topics and only stops the previous owner. The bucket is
then listed again, and the second claim records the offsets. What the write-ahead log has and this host lacks is
uploaded between the two.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from tierd.archive.catalog.catalog import HELD_EPOCH
from tierd.archive.catalog.interrupted_uploads import server_time_ms
from tierd.base.backoff import Backoff
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused, TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.remote.errors import (
    BucketFull,
    ClaimLost,
    ConditionalWritesRejected,
    EpochTaken,
    KeyMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
)
from tierd.remote.metadata import claims
from tierd.remote.object_keys import WAL_START
from tierd.remote.status.failures import BUCKET_ERRORS, is_permanent, is_unavailability
from tierd.remote.status.views import Claim, ClaimState
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.record import WAL_RECORD, WalRecord
from tierd.tiering.model.options import OpenRequest, Role
from tierd.tiering.model.repairs import Repair, RepairKind
from tierd.tiering.startup.bucket_reconciler import (
    HEADS_EPOCH,
    ArchiveMissing,
    BucketReconciler,
    Reconciliation,
    is_own_fence,
)
from tierd.tiering.startup.identity_objects import save_claim, was_wal_enabled
from tierd.tiering.startup.mirror_documents import store_mirror_documents
from tierd.tiering.startup.run_record import (
    Run,
    build_claim,
    find_claim_conflict,
    list_damaged_logs,
    load_run,
    needs_fence,
    needs_wal_fence,
    new_run,
    partitions_with_unknown_end,
    pending_detail,
    record_unclaimed,
    remember_unclaimed,
    resolve_waiting_partitions,
    save_run,
)

log = logging.getLogger(__name__)

Result = TypeVar("Result")

_POLL_S = 0.1
_MAX_CLAIM_WRITES = 6
_MAX_WAL_FAILURES = 5
_TRANSIENT = (RemoteUnavailable, NotFound, PreconditionFailed)
_NO_EVIDENCE_OF_OWNER = (*BUCKET_ERRORS, EpochTaken, ArchiveMissing, ConditionalWritesRejected)
"""Errors after which a pending claim stays pending. After EpochTaken, the next attempt finds the other owner."""
_APPLIED_WHILE_SERVING = (
    RepairKind.TAKE_SETTINGS,
    RepairKind.REWRITE_TOPIC_FILE,
    RepairKind.REWRITE_HEAD,
    RepairKind.REWRITE_OBJECT,
)
_APPLIED_WHILE_WAITING = (RepairKind.ADVANCE_LOG, RepairKind.RAISE_LOG_START)


@dataclass(frozen=True, slots=True)
class ClaimResult:
    claim: Claim
    run: Run
    reconciliation: Reconciliation | None
    repairs: tuple[Repair, ...] = ()
    """While the claim is pending, those that need no bucket."""


class ClaimAcquirer:
    """Writes this run's claim, the record in the bucket that fences every earlier writer.

    `acquire` returns the initial result. If that is pending, *on_result* receives the final one later.
    """

    def __init__(
        self,
        reconciler: BucketReconciler,
        request: OpenRequest,
        *,
        timeout_ms: int,
        retry_ms: int,
        fence_wait_ms: int,
        blocking: Callable[[Callable[[], object]], Awaitable[object]],
        writes_wal: bool,
        recover_wal: Callable[[Reconciliation], None],
        on_result: Callable[[ClaimResult], None],
        on_error: Callable[[TierdError, int | None], None] = lambda error, epoch: None,
    ) -> None:
        """*on_error* receives each error. If a full bucket is all that prevents the claim, it also receives the epoch
        of this catalog's previous run, which still owns the bucket."""
        self._on_error = on_error
        self._error: TierdError | None = None
        self._permanent_since_ms: int | None = None
        self._local_repairs: tuple[Repair, ...] = ()
        """The repairs that the broker applies if the claim is pending."""
        self._blocked = False
        """Whether to start with a pending claim now, because waiting longer is pointless."""
        self._reconciler = reconciler
        self._request = request
        self._timeout_ms = timeout_ms
        self._retry_ms = retry_ms
        self._fence_wait_ms = fence_wait_ms
        self._blocking = blocking
        self._writes_wal = writes_wal
        self._recover_wal = recover_wal
        self._lacking: Collection[PartitionId] = ()
        """The local logs that are known to be behind the write-ahead log."""
        self._on_result = on_result
        self._background: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    async def acquire(self) -> ClaimResult:
        """Claim the bucket, or return a pending claim if it has not responded for *timeout_ms*. Raises StartRefused.

        A takeover or recovery cannot proceed without reading the bucket, so it raises RemoteUnavailable instead.
        """
        catalog = self._reconciler.catalog
        if self._request.claimed is not None:
            return await self._resume(self._request.claimed)
        remember_unclaimed(catalog, self._request.identity.incarnation, self._request.local_epoch)
        for _ in range(_MAX_CLAIM_WRITES):
            reconciling = await self._reconcile_and_recover()
            if not reconciling.done():
                return await self._start_pending(reconciling)
            reconciliation = reconciling.result()
            run = new_run(catalog, self._request, reconciliation.claims, repairs=reconciliation.repairs)
            is_takeover = needs_fence(run.epoch, reconciliation.claims, self._request)
            is_fence = is_takeover or needs_wal_fence(reconciliation, catalog, self._request)
            put_task = self._spawn(self._put(replace(run, topics=()) if is_fence else run, reconciliation, is_fence))
            if not await self._wait_for(put_task):
                put_task.cancel()
                self._local_repairs = self._reconciler.compare_locally(self._request)
                if is_fence or _find_late_repair(reconciliation, self._local_repairs, ()) is not None:
                    return await self._start_pending(self._start_reconciling())
                return self._return_pending(run, self._spawn(self._retry_until_decided(run, reconciling)))
            try:
                put_task.result()
            except EpochTaken as conflict:
                log.warning("another tierd claimed the same epoch; retrying", extra={"detail": str(conflict)})
                continue
            if not is_fence:
                return self._record_held(run, reconciliation)
            if is_takeover:
                await self._wait_after_fence()
        raise StartRefused(
            f"cannot claim {self._reconciler.bucket.url}: other tierd instances keep claiming it; stop them, or use "
            "another prefix in --remote"
        )

    async def _reconcile_and_recover(self) -> "asyncio.Task[Reconciliation]":
        """Reconcile, and recover the write-ahead log if this run has fenced. The task is done unless it timed out."""
        url, backoff, failures = self._reconciler.bucket.url, self._backoff(), 0
        while await self._wait_for(reconciling := self._start_reconciling()):
            found = reconciling.result()
            self._lacking = {*self._lacking, *found.wal.lacking}
            if not (found.wal.needs_recovery and is_own_fence(found.newest, self._request)):
                break
            try:
                await self._blocking(partial(self._recover_wal, found))  # its requests have their own timeouts
                self._reconciler.recovered = found
            except ClaimLost as error:
                raise StartRefused(f"another tierd took over {url} during the recovery: {error}") from error
            except _TRANSIENT as error:
                if (failures := failures + 1) == _MAX_WAL_FAILURES or isinstance(error, KeyMissing):
                    cause = f"{printable(str(error))}; start again to continue"
                    raise RemoteUnavailable(f"cannot recover the write-ahead log of {url}: {cause}") from error
                self._record_failure(error)
                await asyncio.sleep(next(backoff))
            self._reconciler.timer.reset()
        return reconciling

    async def _resume(self, claimed: Claim) -> ClaimResult:
        """Resume after the tierer process was restarted within one run, with the same epoch and first appends."""
        run = load_run(self._reconciler.catalog, self._request.identity.incarnation)
        if run is None:
            held = claimed.state is ClaimState.HELD
            run = replace(new_run(self._reconciler.catalog, self._request, ()), epoch=claimed.epoch, held=held)
            save_run(self._reconciler.catalog, run)
        if claimed.state is ClaimState.LOST:
            return ClaimResult(claimed, run, None)
        if not run.held:
            record_unclaimed(self._reconciler.catalog, run)  # the request has the logs as this run has extended them
            self._local_repairs = self._reconciler.compare_locally(self._request)
        deciding = self._spawn(self._retry_until_decided(run, self._start_reconciling()))
        return deciding.result() if await self._wait_for(deciding) else self._return_pending(run, deciding)

    def _start_reconciling(self) -> "asyncio.Task[Reconciliation]":
        return self._spawn(self._retry(lambda: self._reconciler.run(self._request), _TRANSIENT))

    async def _start_pending(self, reconciling: "asyncio.Future[Reconciliation]") -> ClaimResult:
        """Begin a run without the bucket, unless this is a takeover."""
        catalog = self._reconciler.catalog
        if not self._request.continues_from_bucket:
            self._local_repairs = self._reconciler.compare_locally(self._request)
            waiting = set(partitions_with_unknown_end(catalog, self._request))
            waiting |= {view.id for view in self._request.views if view.id in self._lacking}
            if has_wal := was_wal_enabled(catalog):
                waiting |= list_damaged_logs(self._request, self._local_repairs)
            run = new_run(
                catalog, self._request, (), waiting=sorted(waiting), repairs=self._local_repairs, reserves_fence=has_wal
            )
            return self._return_pending(run, self._spawn(self._retry_until_decided(run, reconciling)))
        reconciling.cancel()
        await asyncio.gather(reconciling, return_exceptions=True)
        cause = "" if self._error is None else f": {printable(str(self._error))}"
        raise RemoteUnavailable(f"cannot take over {self._reconciler.bucket.url}: the bucket is unreachable{cause}")

    async def _wait_after_fence(self) -> None:
        """Wait until the fenced owner can no longer evict or delete on the strength of an earlier ownership check."""
        await asyncio.sleep(self._fence_wait_ms / 1000)
        self._reconciler.timer.reset()

    def _record_held(self, run: Run, reconciliation: Reconciliation) -> ClaimResult:
        held = replace(run, held=True)
        catalog = self._reconciler.catalog
        catalog.heads.mark_dirty(reconciliation.heads.outdated)  # first: the next startup trusts a run that is held
        catalog.put(HEADS_EPOCH, str(run.epoch))
        if not run.held:
            save_claim(catalog, self._build_claim(run, reconciliation))
        save_run(catalog, held)
        return ClaimResult(Claim(state=ClaimState.HELD, epoch=run.epoch), held, reconciliation, reconciliation.repairs)

    def _return_pending(self, run: Run, deciding: "asyncio.Future[ClaimResult]") -> ClaimResult:
        self._background = asyncio.ensure_future(self._finish(run, deciding))
        self._background.add_done_callback(_raise_unexpected)
        url = self._reconciler.bucket.url
        detail = f"{url} has not responded yet" if self._error is None else pending_detail(url, self._error)
        awaits_bucket = self._error is None or is_unavailability(self._error)
        claim = Claim(state=ClaimState.PENDING, epoch=run.epoch, detail=detail, awaits_bucket=awaits_bucket)
        return ClaimResult(claim, run, None, self._local_repairs)

    async def _finish(self, run: Run, deciding: "asyncio.Future[ClaimResult]") -> None:
        """Report the decided claim. Starts over if the disk is too full to record it."""
        while True:
            try:
                self._on_result(await deciding)
            except DiskFull as error:
                self._record_failure(error)
            else:
                return
            await asyncio.sleep(self._retry_ms / 1000)
            deciding = self._spawn(self._retry_until_decided(run, self._start_reconciling()))

    async def _retry_until_decided(self, run: Run, reconciling: "asyncio.Future[Reconciliation]") -> ClaimResult:
        """Retry until the claim is held or lost. Every attempt uses this run's epoch and first append offsets."""
        backoff = self._backoff()
        while True:
            try:
                return await self._decide(run, await reconciling)
            except _NO_EVIDENCE_OF_OWNER as error:
                self._record_failure(error)
            except StartRefused as refused:
                return _lost(run, str(refused))
            await asyncio.sleep(next(backoff))
            reconciling = self._start_reconciling()

    async def _decide(self, run: Run, reconciliation: Reconciliation) -> ClaimResult:
        if run.waiting:
            run = resolve_waiting_partitions(run, self._reconciler.catalog, self._request, reconciliation.repairs)
        lost = find_claim_conflict(run, reconciliation, self._reconciler.catalog, self._request)
        if lost is not None:
            newest = reconciliation.newest
            is_own = newest is not None and not claims.is_foreign(newest, self._request.identity.holder)
            return _lost(run, lost, is_outdated=is_own and not run.held)
        if not run.held and (why := self._explain_restart(run, reconciliation)):
            # Without this write, a bucket that can only be read would cause one restart after another.
            await self._put(replace(run, topics=()), reconciliation, is_fence=True)
            return _lost(run, why, is_outdated=True)
        if reconciliation.newest is not None and run.epoch > reconciliation.newest.epoch + 1:  # see `needs_fence`
            await self._put(replace(run, epoch=run.epoch - 1, topics=()), reconciliation, is_fence=True)
            await self._wait_after_fence()
            return await self._decide(run, await self._start_reconciling())
        await self._put(run, reconciliation)
        return self._record_held(run, reconciliation)

    def _explain_restart(self, run: Run, found: Reconciliation) -> str | None:
        """Return why a run that already serves must start again before it can claim the bucket, or None."""
        if found.wal.needs_recovery:
            return "the write-ahead log has later records than this host"
        if late := _find_late_repair(found, self._local_repairs, run.waiting):
            return f"the bucket has later state of {late.topic or 'the ACLs and quotas'}"
        has_free_epoch = found.newest is None or run.epoch > found.newest.epoch + 1
        if not has_free_epoch and needs_wal_fence(found, self._reconciler.catalog, self._request):
            return "a run that this host does not know has written a write-ahead log"
        return None

    def _build_claim(self, run: Run, found: Reconciliation, is_fence: bool = False) -> claims.OwnerClaim:
        claim = build_claim(run, self._request, self._reconciler.clock.now_ms())
        if is_fence or self._request.role is Role.IMPORT:
            return replace(claim, writes_wal=False)
        return replace(claim, wal_last=found.wal.tail.last, writes_wal=self._writes_wal)

    async def _put(self, run: Run, reconciliation: Reconciliation, is_fence: bool = False) -> None:
        """Write the claim unless it exists. Raise EpochTaken if another claim has appeared since the reconciliation."""
        bucket, newest = self._reconciler.bucket, reconciliation.newest
        if newest is not None and (newest.epoch, newest.incarnation) == (run.epoch, run.incarnation):
            return
        claim = self._build_claim(run, reconciliation, is_fence)

        def put() -> None:
            if is_fence or self._error is not None:  # a fence can skip epochs, so its condition may not detect others
                after = None if newest is None else newest.epoch
                later = claims.list_claimed_epochs(bucket.store, bucket.keys, after=after)
                if others := [epoch for epoch in later if epoch != run.epoch]:
                    raise EpochTaken(others[-1], "claimed while this run was waiting")
            if not is_fence:
                store_mirror_documents(bucket, reconciliation.wal.tail)
            if claim.writes_wal and reconciliation.wal.tail.record is None:
                _create_wal_record(bucket, server_time_ms(bucket.store, self._reconciler.clock))
            claims.put_claim(bucket.store, bucket.keys, claim)

        await self._retry(put, (*_TRANSIENT, RequestRefused), self._previous_epoch(reconciliation))
        self._reconciler.timer.reset()

    def _previous_epoch(self, reconciliation: Reconciliation) -> int | None:
        """The epoch of the newest claim, if it is this catalog's and the local state is as recent as the bucket's."""
        newest = reconciliation.newest
        if newest is None or any(repair.kind is not RepairKind.REWRITE_HEAD for repair in reconciliation.repairs):
            return None
        ours = not claims.is_foreign(newest, self._request.identity.holder)
        return newest.epoch if ours and self._reconciler.catalog.get(HELD_EPOCH) == str(newest.epoch) else None

    async def _retry(
        self, work: Callable[[], Result], retried: tuple[type[TierdError], ...], previous_epoch: int | None = None
    ) -> Result:
        """Run *work* in a thread until it raises none of the *retried* errors."""
        backoff = self._backoff()
        while True:
            try:
                return await self._blocking(work)  # type: ignore[return-value]
            except retried as error:
                self._record_failure(error, previous_epoch)
            await asyncio.sleep(next(backoff))

    def _backoff(self) -> Iterator[float]:
        for delay_s in Backoff(self._retry_ms, 30 * self._retry_ms).delays_s():
            yield delay_s * random.uniform(0.5, 1)  # noqa: S311 (jitter)

    def _record_failure(self, error: TierdError, previous_epoch: int | None = None) -> None:
        log.warning("cannot claim the bucket yet", extra={"detail": error})
        self._error, now_ms, full = error, self._reconciler.clock.monotonic_ms(), isinstance(error, BucketFull)
        if not is_permanent(error):
            self._permanent_since_ms = None
        elif self._permanent_since_ms is None:
            self._permanent_since_ms = now_ms
        since_ms = now_ms if self._permanent_since_ms is None else self._permanent_since_ms
        self._blocked = full or now_ms - since_ms > self._timeout_ms
        self._on_error(error, previous_epoch if full else None)

    async def _wait_for(self, work: "asyncio.Future[Result]") -> bool:
        """Wait for *work* and return True, or False once the bucket has been unresponsive or failing for too long."""
        while not work.done():
            await asyncio.wait({work}, timeout=_POLL_S)
            if not work.done() and (self._blocked or self._reconciler.timer.elapsed_ms > self._timeout_ms):
                return False
        return True

    def _spawn(self, work: Coroutine[Any, Any, Result]) -> "asyncio.Task[Result]":
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        tasks = [*self._tasks] if self._background is None else [self._background, *self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _create_wal_record(bucket: Bucket, now_ms: int) -> None:
    """It precedes the claim, so that readers notice a WAL that has disappeared. The writer replaces a corrupt one."""
    record = WalRecord(first=WAL_START, created_ms=now_ms)
    with suppress(PreconditionFailed):
        WAL_RECORD.put(bucket.store, bucket.keys.wal_record, record, if_none_match=True)


def _find_late_repair(
    reconciliation: Reconciliation, applied: Collection[Repair], waiting: Collection[PartitionId]
) -> Repair | None:
    """Return a repair that the broker cannot apply once it serves. It has *applied* those that needed no bucket."""
    applied, waiting = {replace(repair, state=None) for repair in applied}, set(waiting)
    for repair in reconciliation.repairs:
        if repair.kind in _APPLIED_WHILE_SERVING or replace(repair, state=None) in applied:
            continue
        if repair.kind not in _APPLIED_WHILE_WAITING or repair.part not in waiting:
            return repair
    return None


def _lost(run: Run, detail: str, *, is_outdated: bool = False) -> ClaimResult:
    return ClaimResult(Claim(state=ClaimState.LOST, epoch=run.epoch, detail=detail, is_outdated=is_outdated), run, None)


def _raise_unexpected(task: "asyncio.Task[None]") -> None:
    """Pass an unexpected exception to the loop's handler, so that the claim does not stay pending unnoticed."""
    if not task.cancelled():
        task.result()
