"""`tierd why`: explains why a segment has not been uploaded, evicted or deleted yet. No I/O.

The explanations come from the real retention policy, evaluated with an unlimited time horizon.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from types import MappingProxyType
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId, Uuid
from tierd.config.units import show_bytes, show_ms
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import is_only_copy
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.remote.format.views import Waiting, WaitReason
from tierd.status.problems import Outage, describe_detail
from tierd.storage.retention import SegmentRemoval, plan_local_retention
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.expiry_plan import delete_delay_ms, iter_expiring
from tierd.tiering.retention.preview import intact_copies

_FOREVER_MS = 2**62


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """An explanation for offsets [start, stop). *reason* is a key of `NEXT_STEPS`."""

    reason: str
    detail: str
    start: int | None = None
    stop: int | None = None
    bytes: int | None = None
    dropped: str | None = None
    """The part of *detail* on records that were dropped before their upload. An outage replaces only *detail*."""
    awaits_bucket: bool = field(default=False, compare=False)
    """See `Waiting.awaits_bucket`."""


def explanation_document(why: Explanation | None, outage: Outage | None = None) -> dict[str, Any] | None:
    """Return *why* as JSON values, with the suggested next step."""
    if why is None:
        return None
    document = asdict(why) | {"detail": describe_detail(why, outage), "next": next_step(why.reason)}
    del document["awaits_bucket"]
    return document


def explain_retention(
    catalog: Catalog | None,
    part: PartitionId,
    view: PartitionView | None,
    lost: set[Uuid],
    *,
    now_ms: int,
    bucket_ms: int,
    blocker: Waiting | None,
    waiting: Waiting | None,
) -> tuple[Explanation | None, Explanation | None]:
    """Explain the next eviction and the next remote delete, for a running or a stopped daemon.

    *lost* are the partition's lost segments. *blocker* suspends both steps, and *waiting* delays the next upload.
    Without a *blocker*, it raises NotLoaded.
    """
    local = None
    if view is not None:
        intact = () if catalog is None else intact_copies(catalog, view, lost)
        committed = [(segment.base, segment.next_base) for segment in intact]
        local = explain_local_segment(view, committed, now_ms=now_ms, blocker=blocker, waiting=waiting)
    if catalog is None:
        return local, None
    try:
        return local, _explain_remote_segment(catalog, part, view, now_ms=now_ms, bucket_ms=bucket_ms, blocker=blocker)
    except NotLoaded as error:
        if blocker is None:
            raise
        return local, Explanation(reason=blocker.reason, detail=f"{blocker.detail}; {error}")


def explain_upload(view: PartitionView, waiting: Waiting | None, uncopied: Sequence[SegmentView]) -> Explanation | None:
    """Explain why the next segment has not been uploaded. Returns None if nothing is waiting."""
    if waiting is None:
        return None
    if uncopied:
        return _for_wait(uncopied[0], waiting)
    why = Explanation(reason=waiting.reason, detail=waiting.detail, awaits_bucket=waiting.awaits_bucket)
    return _for_active(view, why) if view.active_bytes else why


def explain_local_segment(
    view: PartitionView,
    committed: Iterable[tuple[int, int]],
    *,
    now_ms: int,
    blocker: Waiting | None,
    waiting: Waiting | None,
) -> Explanation | None:
    """Explain why the oldest local segment has not been evicted. Returns None if the local log is empty.

    *blocker* is the condition that suspends all evictions, and *waiting* the one that delays the next upload.
    """
    expiring, retained = plan_local_retention(view, committed, now_ms=now_ms, until_ms=_FOREVER_MS)
    if not view.closed:
        detail = "the only local segment is the active one, which is never evicted"
        return _for_active(view, Explanation(reason="active", detail=detail)) if view.active_bytes else None
    if not expiring:
        assert retained is not None
        if not retained.copied:
            why = waiting or Waiting(WaitReason.UNKNOWN, "the reason is unknown")
            return _for_wait(retained.segment, replace(why, detail=f"the segment is not uploaded: {why.detail}"))
        return _for_segment(retained.segment, "kept", _describe_local_limits(view))
    first = expiring[0]
    if first.at_ms > now_ms:
        return _for_segment(first.segment, "kept", _describe_expiry(view, first))
    if blocker is not None:
        return _for_wait(first.segment, blocker)
    return _for_segment(first.segment, "due", f"the segment has exceeded {first.rule}")


def _explain_remote_segment(
    catalog: Catalog,
    part: PartitionId,
    view: PartitionView | None,
    *,
    now_ms: int,
    bucket_ms: int,
    blocker: Waiting | None,
) -> Explanation | None:
    """Explain why the oldest remote segment has not been deleted, if there is one. *bucket_ms* is the server's time."""
    rows = (
        row for block in catalog.list_blocks(part) for row in catalog.segments_between(part, block.start, block.stop)
    )
    stored = (row for row in rows if row.state is not CopyState.COPY_STARTED and not is_only_copy(catalog, row))
    if (first := next(stored, None)) is None:
        return None
    segment = first.remote.view
    if first.is_kept:
        detail = "it had expired, but the current limits keep it; --include-deleted reads it"
        return _for_segment(segment, "within limits", detail)
    if first.state is CopyState.DELETE_STARTED or first.released_ms is not None:
        return _explain_pending_delete(first, bucket_ms, delete_delay_ms(catalog.partition(part)), blocker)
    if view is None:
        return _for_segment(segment, "due", "the topic has been deleted")
    if (expiring := next(iter_expiring(catalog, view, now_ms=now_ms, until_ms=_FOREVER_MS), None)) is None:
        return _for_segment(segment, "within limits", _describe_total_limits(view))
    if expiring.at_ms > now_ms:
        return _for_segment(segment, "within limits", _describe_expiry(view, expiring))
    due = Waiting(WaitReason.DUE, f"the segment has exceeded {expiring.rule}") if blocker is None else blocker
    return _for_wait(segment, due)


def _explain_pending_delete(row: CatalogSegment, bucket_ms: int, delay_ms: int, blocker: Waiting | None) -> Explanation:
    """Explain a segment that has expired or whose deletion has started."""
    segment = row.remote.view
    if row.state is CopyState.DELETE_STARTED and row.due_ms is not None and row.due_ms > bucket_ms:
        if row.released_ms is None:
            detail = f"a failed upload or a replaced segment, kept until {_format_time(row.due_ms)}"
            return _for_segment(segment, "delayed", detail)
        return _for_segment(
            segment, "refused", f"the bucket refused the delete; next attempt at {_format_time(row.due_ms)}"
        )
    since = "" if row.released_ms is None else f"expired at {_format_time(row.released_ms)}"
    if row.released_ms is not None and row.released_ms + delay_ms > bucket_ms:
        until = f"tierd.delete.delay.ms ({show_ms(delay_ms)}) keeps it until {_format_time(row.released_ms + delay_ms)}"
        return _for_segment(segment, "delayed", f"{since}, {until}")
    if blocker is not None:
        return _for_wait(segment, blocker)
    return _for_segment(segment, "due", since or "deletion has started")


def _for_active(view: PartitionView, why: Explanation) -> Explanation:
    return replace(why, start=view.active_base, stop=view.log_end, bytes=view.active_bytes)


def _for_wait(segment: SegmentView, waiting: Waiting) -> Explanation:
    return replace(_for_segment(segment, waiting.reason, waiting.detail), awaits_bucket=waiting.awaits_bucket)


def _for_segment(segment: SegmentView, reason: str, detail: str) -> Explanation:
    return Explanation(
        reason=reason, detail=detail, start=segment.base, stop=segment.next_base, bytes=segment.size_bytes
    )


def _format_time(at_ms: int) -> str:
    """Format a timestamp, including one beyond the range of the calendar."""
    try:
        return format_utc(at_ms)
    except OverflowError, ValueError, OSError:
        return "the distant future"


def _describe_expiry(view: PartitionView, expiry: SegmentRemoval) -> str:
    """Describe the time limit that keeps the segment."""
    keep_ms: int = getattr(view.settings, expiry.rule.replace(".", "_"))
    return f"{expiry.rule} ({show_ms(keep_ms)}) keeps it until {_format_time(expiry.at_ms)}"


def _describe_local_limits(view: PartitionView) -> str:
    settings = view.settings
    usage = f"{sum(segment.size_bytes for segment in view.closed) + view.active_bytes} bytes are on local disk"
    return _describe_limits(settings.local_retention_ms, settings.local_retention_bytes, "local.retention", usage)


def _describe_total_limits(view: PartitionView) -> str:
    settings = view.settings
    if not settings.deletes:
        return "cleanup.policy=compact, so retention limits do not apply"
    return _describe_limits(
        settings.retention_ms, settings.retention_bytes, "retention", "which the log does not exceed"
    )


def _describe_limits(keep_ms: int | None, keep_bytes: int | None, name: str, usage: str) -> str:
    if keep_ms is None and keep_bytes is None:
        return f"retention is unlimited: {name}.ms=-1, {name}.bytes=-1"
    by_size = "" if keep_bytes is None else f"{name}.bytes={show_bytes(keep_bytes)}, {usage}"
    return by_size or f"{name}.ms={show_ms(keep_ms or 0)}"


# --- The reasons why a segment is not uploaded, evicted or deleted, and the remedy for each.
# `tierd status` shows the reason (`views.Waiting`), and `tierd why` also shows the remedy. A test checks that every
# reason in the code is listed here.
NOTHING = "no action needed"

NEXT_STEPS: Mapping[str, str] = MappingProxyType(
    {
        # Why a segment is not uploaded
        "active": "no action needed: it is uploaded when it rolls (segment.bytes, segment.ms) or its oldest record "
        "reaches tierd.archive.max.age.ms; `tierd copy --wait --roll` uploads it now",
        "unflushed": "no action needed: it will be flushed shortly; if this persists, check the log for disk errors",
        "pinned": "end the transaction: commit or abort it in its producer, or abort it with kafka-transactions.sh; "
        "its coordinator, if it has one, aborts it after transaction.timeout.ms",
        "cleaning": NOTHING,
        "lag": "wait, or lower the topic's tierd.copy.lag.ms",
        "copying": NOTHING,
        "quota": "wait, or raise the rate limit and run `tierd config reload`",
        "hung": "check that the bucket is reachable; the request is retried after remote.request.timeout.ms",
        "retrying": "fix the reported error; the upload is retried automatically, or immediately by `tierd copy`",
        "claim": "pending: correct the error that is shown; the claim is retried automatically. Lost: stop this tierd, "
        "because another instance owns the bucket",
        "untiered": "set remote.storage.enable=true for the topic, and run tierd with a bucket (--remote)",
        "internal": "no action needed: internal topics are never uploaded; committed offsets are backed up separately",
        "paused": "run `tierd resume`, or set remote.log.copy.disable=false for the topic",
        "unknown": "try again when tierd is running (`tierd serve`) and has reached the bucket",
        "loading": "no action needed: uploads begin when tierd has loaded the partition's state",
        "lost": "see `tierd gaps list`: restore the object, or accept the loss with `tierd gaps accept`; data that is "
        "still on the local disk or in the write-ahead log is uploaded again automatically",
        "dropped": "these records cannot be recovered (see `tierd gaps list`); add disk space to prevent further loss",
        "offline": "mount or repair the disk and restart tierd; if it is permanently lost, start once with --lost DIR, "
        "as `tierd status` shows",
        "unarchived": "correct the cause that is named; uploads resume without a restart unless stated otherwise",
        "excluded": "change the setting that is named and restart tierd, if the topic should be archived",
        "not leader": "run `tierd why` on the partition's leader; `tierd status` shows the archive lag of every node",
        "read-only": "restore the partition.metadata file in the partition's directory, then restart tierd",
        "behind": "wait for the mirror to catch up; if it does not, raise the bandwidth limit or the source's quota, "
        "or split the topics between several mirrors",
        "source": "correct the cause that is named; fetching resumes by itself unless it has stopped",
        "purge check": "no action needed: uploads continue within about two minutes if the bucket is reachable",
        "wal": "no action needed: uploads continue within remote.wal.interval.ms if the bucket is reachable",
        # Why an uploaded segment is still on the local disk
        "kept": "wait, or lower the limit shown; `tierd evict` deletes the local files of all uploaded segments now",
        "due": "no action needed: it is evicted at the next retention check (log.retention.check.interval.ms)",
        "clock": "correct the clock (NTP); deletions by time resume when it agrees with the server's or, with a "
        "file: bucket, when the delay ends",
        # Why a segment is not compacted or merged
        "locked": "no action needed: a later run rewrites them, after the lock or the hold has ended",
        "cold": "copy the objects to the default storage class and run `tierd compact`, if that is worth its cost",
        "history": "run `tierd compact TOPIC`, if you do not need the superseded records",
        "backup": "set tierd.archive.compact=true for the topic, if you do not need the superseded records",
        "unknown outcome": "no action needed: their records stay, and so do the later tombstones",
        # Why a segment is still in the bucket
        "within limits": "wait, or lower the limit shown",
        "delayed": "no action needed: expired data is kept for tierd.delete.delay.ms, in case it was a mistake",
        "refused": "allow the deletion (check Object Lock and the bucket policy); it is retried automatically",
    }
)


def next_step(reason: str) -> str:
    """Return the remedy for *reason*."""
    return NEXT_STEPS.get(reason, NOTHING)
