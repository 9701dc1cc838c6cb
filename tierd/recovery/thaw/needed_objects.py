"""The objects that a command needs, and their retrieval from an archive storage class. Blocking."""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from itertools import batched, chain, takewhile
from pathlib import Path
from tempfile import gettempdir

from tierd.base.errors import Archived
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.segment_list import create_block_store
from tierd.reader.listing.partition_windows import PackedSequence
from tierd.remote.errors import AccessRefused, ObjectArchived, RequestRefused
from tierd.remote.features.versioning import AZURE_ARCHIVE, ColdObject, GlacierState, GlacierStatus, GlacierStore
from tierd.remote.object_keys import IndexKey, Keys, ObjectKind, SegmentObject
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.read_only import find_frozen_keys

# --- A set of object keys that is kept in a temporary file, and read one folder at a time.
_MAX_BUFFERED_KEYS = 10_000


class FolderKeys:
    """Any thread may add keys, until they are read."""

    def __init__(self) -> None:
        store = create_block_store(Path(gettempdir()))
        self._stored = defaultdict[str, PackedSequence[str]](lambda: PackedSequence(store, str, str))
        self._buffered: list[str] = []
        self._lock = threading.Lock()

    def update(self, keys: Iterable[str]) -> None:
        for key in keys:
            with self._lock:
                self._buffered.append(key)
                if len(self._buffered) >= _MAX_BUFFERED_KEYS:
                    self._flush()

    def iter_folders(self) -> Iterator[set[str]]:
        """Yield the keys of each folder."""
        self._flush()
        return map(set, self._stored.values())

    def _flush(self) -> None:
        by_folder = defaultdict[str, list[str]](list)
        for key in self._buffered:
            by_folder[key.rpartition("/")[0]].append(key)
        for folder, keys in by_folder.items():
            self._stored[folder].add_block(keys)
        self._buffered.clear()


# --- The objects that a command needs. Blocking.
# They come from a *rehearsal*: the command's own planning code, run without writes. It names the segments that the
# command would only download, and really reads whatever decides about further reads. If such an object is frozen, it is
# needed too, and the result is provisional.
_FOLDERS_IN_FLIGHT = 8
_BLOCK_OBJECTS = 1_000


@dataclass(slots=True)
class NeededObjects:
    """The result of a rehearsal, which may add to it from any thread."""

    planned: FolderKeys = field(default_factory=FolderKeys)
    """The keys that the command would read, whatever their storage class."""
    blocking: set[str] = field(default_factory=set)
    """The keys that the rehearsal itself could not read. Their contents may call for further objects."""
    problems: list[str] = field(default_factory=list)
    """Why the command would fail even if nothing were frozen."""
    is_interrupted: bool = False
    """Whether a frozen object has ended the rehearsal."""

    def add_segments(self, segments: Iterable[RemoteSegment]) -> None:
        """Add all objects of *segments*."""
        self.planned.update(segment.stem + kind for segment in segments if segment.size_bytes for kind in ObjectKind)


Rehearsal = Callable[[NeededObjects], object]


def run_rehearsal(bucket: Bucket, rehearse: Rehearsal) -> NeededObjects:
    """Rehearse a command, and return the objects that it needs.

    *rehearse* must read through *bucket*, a read-only one from `open_bucket`. Raises what the command would.
    """
    needed = NeededObjects()
    try:
        rehearse(needed)
    except Archived as error:
        if isinstance(error, ObjectArchived):  # a listing of old versions may raise it too
            needed.blocking.add(error.key)
        needed.is_interrupted = True
    needed.blocking |= find_frozen_keys(bucket.store)
    if any(isinstance(bucket.keys.parse(key), IndexKey) for key in needed.blocking):
        # Without its key index, the command has planned to scan every segment.
        needed.planned = FolderKeys()
        needed.blocking = {key for key in needed.blocking if not key.endswith(ObjectKind.LOG)}
    return needed


def find_cold_objects(bucket: Bucket, store: GlacierStore, needed: NeededObjects) -> Sequence[ColdObject]:
    """Return the needed objects that are in an archive storage class, whether restored or not."""
    needed.planned.update(needed.blocking)
    metadata = {cold.key: cold for cold in _list_metadata(bucket.keys, store, needed)}

    def list_folder(keys: set[str]) -> list[ColdObject]:
        shared = takewhile(lambda pair: pair[0] == pair[1], zip(min(keys), max(keys), strict=False))
        prefix = "".join(char for char, _ in shared)
        return [cold for cold in store.list_cold(prefix) if cold.key in keys and cold.key not in metadata]

    blocks = create_block_store(Path(gettempdir()))
    found = PackedSequence(blocks, asdict, lambda fields: ColdObject(**fields))
    with bucket.transfers.group() as group:
        listed = chain.from_iterable(group.imap(list_folder, needed.planned.iter_folders(), _FOLDERS_IN_FLIGHT))
        for block in batched(chain(metadata.values(), listed), _BLOCK_OBJECTS, strict=False):
            found.add_block(block)
    return found


def _list_metadata(keys: Keys, store: GlacierStore, needed: NeededObjects) -> Iterator[ColdObject]:
    """Yield all metadata if some is frozen. It is small, and a scan would reveal only one object in each round."""
    if any(_is_metadata(keys, key) for key in needed.blocking):
        yield from (cold for cold in store.list_cold(keys.own_folder) if _is_metadata(keys, cold.key))
    if needed.is_interrupted:
        manifests = (keys.parse(key) for key in needed.blocking if key.endswith(ObjectKind.MANIFEST))
        names = (manifest.name for manifest in manifests if isinstance(manifest, SegmentObject))
        for folder in {keys.topic_folder(name.topic, name.topic_id) for name in names}:
            yield from (cold for cold in store.list_cold(folder) if cold.key.endswith(ObjectKind.MANIFEST))


def _is_metadata(keys: Keys, key: str) -> bool:
    return not isinstance(keys.parse(key), SegmentObject | IndexKey | None)


# --- Requests the retrieval of objects from an archive storage class, and reports their state. Blocking.
# S3 keeps a retrieved copy only for the requested days. A copy that would expire too soon is requested again, which
# extends it. A longer-lived copy is left alone, because a new request would shorten it.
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
