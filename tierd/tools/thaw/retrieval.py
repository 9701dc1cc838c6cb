"""Requests the retrieval of objects from an archive storage class, and reports their state. Blocking.

S3 keeps a retrieved copy only for the requested days. A copy that would expire too soon is requested again, which
extends it. A longer-lived copy is left alone, because a new request would shorten it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from tierd.config.topic_settings import DAY_MS
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.features.glacier import AZURE_ARCHIVE, ColdObject, GlacierState, GlacierStatus, GlacierStore
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler

_DURATIONS = {
    ("GLACIER", "Expedited"): "1 to 5 minutes",
    ("GLACIER", "Standard"): "3 to 5 hours",
    ("GLACIER", "Bulk"): "5 to 12 hours",
    ("DEEP_ARCHIVE", "Expedited"): "up to 12 hours: this class has no Expedited tier, so Standard is used",
    ("DEEP_ARCHIVE", "Standard"): "up to 12 hours",
    ("DEEP_ARCHIVE", "Bulk"): "up to 48 hours",
    ("INTELLIGENT_TIERING", "Expedited"): "minutes, or up to 12 hours from the deep archive tier (which uses Standard)",
    ("INTELLIGENT_TIERING", "Standard"): "3 to 5 hours, or up to 12 hours from the deep archive tier",
    ("INTELLIGENT_TIERING", "Bulk"): "5 to 12 hours, or up to 48 hours from the deep archive tier",
    (AZURE_ARCHIVE, "Expedited"): "usually less than an hour",
    (AZURE_ARCHIVE, "Standard"): "up to 15 hours",
}
"""The durations documented by AWS and Microsoft. Other servers may differ."""
_EXPIRY_SLACK_MS = 3_600_000
"""A copy may end this much too soon, so that a script that polls does not request it again in each run."""


@dataclass(slots=True, kw_only=True)
class ThawSummary:
    """The restore status of the objects in one storage class. The field names are JSON keys."""

    storage_class: str
    takes: str
    """How long a restore from this storage class usually takes."""
    objects: int = 0
    bytes: int = 0
    readable: int = 0
    """Already restored and not yet expired."""
    under_way: int = 0
    """A restore was requested earlier and is in progress."""
    asked: int = 0
    """A restore was requested by this run, or would be in a dry run."""
    asked_bytes: int = 0
    extended: int = 0
    """Readable copies that ended too soon, and that this run has extended, or would in a dry run."""
    not_extended: int = 0
    """Readable copies that still end too soon, or at an unknown time."""
    expires_ms: int | None = None
    """The earliest known expiry of a readable copy."""

    @property
    def ready(self) -> bool:
        return self.readable == self.objects

    def add(self, cold: ColdObject, outcome: _Outcome) -> None:
        self.objects += 1
        self.bytes += cold.size
        if outcome.state is GlacierState.READABLE:
            self.readable += 1
        elif outcome.state is GlacierState.UNDER_WAY:
            self.under_way += 1
        else:
            self.asked += 1
            self.asked_bytes += cold.size
        self.extended += outcome.is_extended is True
        self.not_extended += outcome.is_extended is False
        self.expires_ms = find_earliest([self.expires_ms, outcome.expires_ms])


@dataclass(frozen=True, slots=True)
class _Outcome:
    state: GlacierState
    """The object's state before any request."""
    expires_ms: int | None = None
    is_extended: bool | None = None
    """None unless it has a copy that ended too soon."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Restorer:
    store: GlacierStore
    days: int
    tier: str
    dry_run: bool
    needed_until_ms: int

    def request(self, cold: ColdObject) -> _Outcome:
        """Request a restore if the object is frozen, or if its copy ends too soon."""
        status = self.store.thawing(cold.key)
        if status.state is GlacierState.FROZEN and not self.dry_run:
            is_deep = status.deep_tier or status.storage_class == "DEEP_ARCHIVE"
            self.store.thaw(cold.key, status.storage_class, self.days, self._regular_tier if is_deep else self.tier)
        if not status.is_copy or self._lasts(status):
            return _Outcome(status.state, status.expires_ms)
        if self.dry_run:
            return _Outcome(status.state, status.expires_ms, is_extended=True)
        extended = self._extend(cold.key, status)
        return _Outcome(extended.state, extended.expires_ms, is_extended=self._lasts(extended))

    @property
    def _regular_tier(self) -> str:
        return "Standard" if self.tier == "Expedited" else self.tier

    def _lasts(self, status: GlacierStatus) -> bool:
        return status.expires_ms is not None and status.expires_ms >= self.needed_until_ms

    def _extend(self, key: str, status: GlacierStatus) -> GlacierStatus:
        """Return the new status. A refusal is no error, because the copy is still readable."""
        try:
            self.store.thaw(key, status.storage_class, self.days, self._regular_tier)
        except (AccessRefused, RequestRefused) as error:
            if isinstance(error, AccessRefused) and not error.denied:
                raise
            return status
        return self.store.thawing(key)


def request_objects(
    store: GlacierStore,
    transfers: TransferScheduler,
    objects: Sequence[ColdObject],
    *,
    days: int,
    tier: str,
    dry_run: bool,
    now_ms: int,
    on_object: Callable[[], object] = lambda: None,
) -> list[ThawSummary]:
    """Request that *objects* are readable for *days*. Raises NotFound, RequestRefused and RemoteUnavailable."""
    needed_until_ms = now_ms + days * DAY_MS - _EXPIRY_SLACK_MS
    restorer = _Restorer(store=store, days=days, tier=tier, dry_run=dry_run, needed_until_ms=needed_until_ms)
    summaries: dict[str, ThawSummary] = {}
    for name in sorted({cold.storage_class for cold in objects}):
        takes = _DURATIONS.get((name, tier), "an unknown time, depending on the server")
        summaries[name] = ThawSummary(storage_class=name, takes=takes)
    with transfers.group(Priority.BULK) as group:
        for cold, outcome in zip(objects, group.imap(restorer.request, objects), strict=True):
            summaries[cold.storage_class].add(cold, outcome)
            on_object()
    return list(summaries.values())


def find_earliest(times_ms: Iterable[int | None]) -> int | None:
    return min((time_ms for time_ms in times_ms if time_ms is not None), default=None)
