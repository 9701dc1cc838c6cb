"""Fencing: the rule that decides which tierd may write to a bucket. This module explains all of it.

Two daemons can point at one bucket prefix: by mistake, from a copied data directory, or because an operator has
replaced a host that was only frozen or cut off. There is no lock service and no lease, so the old daemon may wake up at
any time. Even so, these must never happen:

- Readers of the bucket see two different records at one offset.
- A daemon deletes a local segment as uploaded, although the next owner's history does not include the upload.
- A replaced daemon keeps deleting the objects of its successor, or overwriting its metadata.

The rule needs two things from the bucket: a write that fails if the key exists, and listings that show every completed
write.

Terms
-----
A *run* is one lifetime of the daemon. It has a random id, its *incarnation*, and an *epoch*, a number above all earlier
ones that it knows. The epoch is the Kafka leader epoch of the run's batches. The *tierer* is the daemon's child process
that accesses the bucket. If only that restarts, the run continues.

A *claim* is the object `tierd/owner/<epoch>.json`, which only one run can create. The claim with the highest epoch owns
the whole prefix, and the runs of all others are *fenced*. A claim never expires, and tierd never deletes one. It names:

- its *holder*, the data directory and machine of the run. A restart is the same holder, and a copy is another.
- the run's *first appends*: for each partition, the offset from which the run writes its own records. Readers ignore a
  segment of an earlier run that extends past that offset, so a fenced run's late upload does no harm.

A *fence* is an extra claim that only stops the earlier runs, and uses up an epoch below the run's own. Like the claim
of `tierd import`, it has no first appends, and so hides no segment. A segment is committed by its *manifest*, the
object that is written last. A *head* is the metadata object of a partition, and a *topic file* that of a topic.

Becoming the owner
------------------
A startup reads the claims and lists the segments. If the newest claim has another holder, it refuses to start, unless
the operator has asked for a takeover. Otherwise it claims the next epoch. Each first append is the end of the local log
or of the bucket's, whichever is higher, so the claim hides nothing that the listing has found.

After a clean shutdown, nothing else can have uploaded during that listing, because the data directory is locked. In a
takeover, the old owner may have. So the new one writes a fence, and waits 1.5 s, because the old one may rely on a
check of its claim for 1 s. It then lists again, and only then writes its claim. A restart fences too if its epoch does
not directly follow the newest claim, if the write-ahead log needs recovery, or after a crash, because a clone of a
running host looks like one that has crashed.

Remaining the owner
-------------------
An *ownership check* is one LIST request for the run's own claim and later ones. The owner checks:

- before each batch of evictions (deletions of local segments), deletes, heads or topic files, and before each manifest.
  Many of these reuse a check that began within the last second.
- after each manifest, with a new request. Only then does the segment count as uploaded, which eviction requires.
- every 10 s, so that an idle daemon also learns that it is fenced.

The check after the manifest makes an upload safe however long a process pauses. Suppose that A has epoch 5, and writes
the manifest of offsets 100 to 199 while B takes over with the fence 6 and the claim 7:

- If A's check passes, the manifest preceded the fence. B's second listing finds it, and B's first append is at least
  200.
- If A's check finds the fence, A keeps its local segment. B either finds the manifest or claims 100 as its first
  append, which hides the segment. In both cases, readers see one history.

The checks before a write are weaker, because a process can pause between a check and its request. A late segment is
hidden as above. A late head fails its conditional write if the successor has rewritten that head; otherwise its offsets
count only up to the successor's first append. A late delete is not prevented. It removes only what was due for deletion
when the check passed, and no segment that the successor uploads, because each upload has new keys.

The states of a claim
---------------------
    State      When                                              Produce     Uploads, evictions and deletes
    held       The claim is written, and no later one was seen   accepted    yes, but not while checks fail
    pending    The bucket was unavailable at startup             accepted*   no**
    pending    The claim has disappeared from the bucket         accepted    no, until it is back
    lost       A later claim or another owner was found          rejected    no; the local files are kept

    *  Except for the *waiting* partitions, whose end offset only the bucket knows. A takeover is never pending at
       startup: it fails if the bucket is unavailable.
    ** If the bucket is merely full, expired segments are deleted under the previous run's claim.

A lost claim stays lost until the daemon starts again. The rule protects the bucket, not the clients of a replaced
daemon: until its next check, and throughout an outage, that daemon acknowledges records that the new owner will never
have. They stay on its disk. Only acks=all with `tierd.acks.durability=bucket` prevents this: the response then waits
for the write-ahead log in the bucket, and for an ownership check after it (remote/PROTOCOLS.md, "Fencing a writer").

Where the parts are
-------------------
    remote/format/claims.py              The claim object, its conditional write, and the ownership check
    daemon/registry_state.py             The holder and incarnation of a run
    tiering/startup/owner_check.py       Which buckets a startup refuses
    tiering/startup/run_record.py        The choice of the epoch and the first appends
    tiering/fencing/claim_acquirer.py    The startup's steps, and how a pending claim is decided
    tiering/fencing/claim_policy.py      When to fence, when a pending claim is lost, and when a startup stops waiting
    tiering/context/claim_ownership.py   The checks of a running daemon, which share requests through `SharedCheck`
    watch/leader/leader_takeover.py      Watch mode, which has no claims: Kafka's leader owns each partition

PROTOCOLS.md has the requests in "Claims and fencing", and the readers' rules in "Overlapping segments". The code
below is the interface through which every writer asks, and the state of the claim.
"""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.failures import Operation, is_unavailability
from tierd.remote.format.heads import Head
from tierd.remote.format.views import Claim, ClaimState
from tierd.storage.view import PartitionView
from tierd.tiering.failures import FailureTracker
from tierd.tiering.fencing.claim_policy import pending_detail
from tierd.tiering.interface.options import UNCLAIMED
from tierd.tiering.startup.run_record import Run

log = logging.getLogger(__name__)


class Ownership(Protocol):
    """Decides which partitions this tierer may write. Methods run on the event loop unless they say otherwise.

    Own mode, mirror mode and `tierd import` use `BucketClaimOwnership`. Watch mode uses `LeaderOwnership`.
    """

    @property
    def incarnation(self) -> Uuid | None:
        """The random id of this writer in heads and object metadata. None in own mode until a claim was attempted."""

    async def verify(self, max_age_ms: int = 0) -> bool:
        """Return whether the tierer may write now; False if the claim is pending or lost, or the check fails.

        Call it before each batch of evictions, deletes, heads or topic files. A successful check that started less
        than *max_age_ms* ago is reused.
        """

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        """Raise ClaimLost if an upload that started in *epoch* may no longer commit.

        Call it in a thread, immediately before writing the manifest. Also raises RemoteUnavailable, and CorruptFile if
        a newer claim is unreadable.
        """

    def confirm_commit(self) -> None:
        """Raise unless every later owner will find the manifests that this one has written so far.

        Call it in a thread, after writing a manifest and before counting its segment as uploaded. Raises like
        `require_can_commit`.
        """

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Return the head to write in place of *old*, given *new* from the catalog. Runs in a thread."""

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        """Record that a write to *part* found another owner."""

    def owns(self, part: PartitionId) -> bool:
        """Return whether this tierer is responsible for the partition's objects."""

    def leader_epoch(self, part: PartitionId) -> int:
        """Return the epoch under which the partition's segments, head and topic file are written."""

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Return whether the bucket shows that this node is Kafka's latest leader of the partition, in *epoch*.

        A higher epoch in a topic file is then that of an import, and does not fence. Runs in a thread.
        """

    def is_log_reconciled(self, view: PartitionView) -> bool:
        """Return whether the local log is known to continue the remote log. Until then the two may have diverged."""


@dataclass(slots=True)
class ClaimStatus:
    """Whether the claim is pending, held or lost, and why. In watch mode, "held" means that the bucket is usable."""

    failures: FailureTracker
    on_change: Callable[[Claim], None]
    claim: Claim = UNCLAIMED
    run: Run | None = None
    """Own mode only. Set once the first attempt to claim the bucket has a result."""
    verify_error: str | None = None
    """Why the last ownership check failed; None after a successful one."""
    full_bucket_epoch: int | None = None
    """While the claim is pending only because the bucket is full: the epoch of this catalog's previous run."""
    is_emptied: bool = False
    """Whether the claim was held, and is pending again because the bucket's objects were deleted."""

    @property
    def why_not_owned(self) -> str:
        """Why `Ownership.verify` has just returned False."""
        return self.claim.detail or self.verify_error or "the bucket is unreachable"

    def update(self, claim: Claim) -> None:
        """Change the state, and notify the broker if it differs."""
        if claim.state is not ClaimState.PENDING:
            self.is_emptied = False
            self.failures.succeeded(Operation.CLAIM)
        if claim != self.claim:
            self.claim = claim
            self.on_change(claim)

    def suspend(self, url: str, key: str) -> None:
        """Stop all writes, evictions and deletes until `resume`, because the object *key* is gone."""
        if self.claim.state is not ClaimState.HELD:
            return
        detail = (
            f"{url} has been emptied, or is not mounted: {key} is missing. Local data is kept. Put the objects back "
            "(see docs/recover/damaged-bucket.md), and tierd resumes. If they are gone for good, start "
            "tierd with a new prefix and a new state directory; a mirror also needs a new data directory"
        )
        log.error("uploads, evictions and deletes are suspended: %s", detail)
        self.is_emptied = True
        self.update(replace(self.claim, state=ClaimState.PENDING, detail=detail))

    def resume(self) -> None:
        """Undo `suspend`. The caller has found the objects again, and no later claim (`presence_check.py`)."""
        if self.is_emptied:
            log.warning("the archive is back in the bucket; run `tierd verify` to check that it is complete")
            self.update(replace(self.claim, state=ClaimState.HELD, detail=""))

    def record_failure(self, url: str, error: BaseException) -> None:
        """Record a failed attempt to claim or join the bucket. A pending claim shows *error* as its detail."""
        self.failures.failed(Operation.CLAIM, error)
        if self.claim.state is ClaimState.PENDING:
            detail = pending_detail(url, error)
            self.update(replace(self.claim, detail=detail, awaits_bucket=is_unavailability(error)))


# --- Shares one ownership check, a LIST request, among concurrent callers.
# A check proves only that the run was the owner when the check started. So a caller must never pass on a check that
# started earlier than it allows, even if that check ends during its call. Its age counts from its start.
#
# For example, ten uploads write their manifests while check 1 is in flight, and each calls `require(0)`. Check 1 says
# nothing about their manifests. They wait for it to end, one of them runs check 2, and all ten get that outcome.
#
# Blocking and thread-safe.
@dataclass(frozen=True, slots=True)
class _Attempt:
    sequence: int
    """Counts from 1. It orders checks and calls exactly, which a clock in milliseconds cannot."""
    started_ms: int
    outcome: Future[None] = field(default_factory=Future)


class SharedCheck:
    """Runs *check* in one thread at a time, and gives its outcome to every caller for which it is recent enough."""

    def __init__(self, check: Callable[[], None], clock: Clock) -> None:
        self._check = check
        self._clock = clock
        self._lock = threading.Lock()
        self._started_count = 0
        self._latest: _Attempt | None = None
        self.passed_ms: int | None = None
        """Monotonic start time of the last successful check."""

    def is_fresh(self, max_age_ms: int) -> bool:
        """Return whether a successful check started less than *max_age_ms* ago. Does not block."""
        passed_ms = self.passed_ms
        return passed_ms is not None and self._clock.monotonic_ms() - passed_ms < max_age_ms

    def require(self, max_age_ms: int) -> None:
        """Return once a check has passed that started during this call, or less than *max_age_ms* before its end.

        Raises the error of a check that started during this call, or that was recent enough when the call began.
        """
        with self._lock:
            count_before_call = self._started_count
            called_ms = self._clock.monotonic_ms()
        while True:
            with self._lock:
                if self.is_fresh(max_age_ms):
                    return
                attempt = self._find_shared_attempt(count_before_call)
                runs_here = attempt is None
                if attempt is None:
                    attempt = self._begin_attempt()
            if runs_here:
                self._run(attempt)

            error = attempt.outcome.exception()  # waits for the check
            has_started_during_call = attempt.sequence > count_before_call
            if has_started_during_call:
                return attempt.outcome.result()
            was_recent_at_call = called_ms - attempt.started_ms < max_age_ms
            if error is not None and was_recent_at_call:
                raise error
            # The check preceded this call. If it has passed, the next turn decides whether it is still recent enough.

    def _find_shared_attempt(self, count_before_call: int) -> _Attempt | None:
        """Return the check to wait for, or None if the caller must run one. Requires the lock."""
        latest = self._latest
        if latest is None:
            return None
        is_in_flight = not latest.outcome.done()
        has_started_during_call = latest.sequence > count_before_call
        return latest if is_in_flight or has_started_during_call else None

    def _begin_attempt(self) -> _Attempt:
        """Requires the lock."""
        self._started_count += 1
        self._latest = _Attempt(sequence=self._started_count, started_ms=self._clock.monotonic_ms())
        return self._latest

    def _run(self, attempt: _Attempt) -> None:
        try:
            self._check()
        except BaseException as error:  # noqa: BLE001 (every caller raises it)
            attempt.outcome.set_exception(error)
        else:
            self.passed_ms = attempt.started_ms
            attempt.outcome.set_result(None)
