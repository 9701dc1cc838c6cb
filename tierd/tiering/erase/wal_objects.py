"""Finds the WAL objects and old versions that have erased records, and deletes them. Blocking."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, as_version_reader
from tierd.remote.object_keys import WalKey, WalPosition
from tierd.remote.store import DeleteOutcome, ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.preamble import Preamble, read_preamble_with
from tierd.tiering.erase.erasable_objects import ErasableObjects, select_all_versions
from tierd.tiering.model.erasure import Erasure, Remainder
from tierd.tiering.sweep.old_versions import OldVersions, purge_versions

_BATCH_KEYS = 1_000


@dataclass(frozen=True, slots=True)
class ErasedRecords:
    stops: Mapping[PartitionId, int]
    """The offsets below these are erased."""
    is_void: Callable[[WalPosition], bool]
    complete: Erasure | None = None
    """An erasure of all records. It includes later offsets of other histories, such as those of a replaced owner."""

    def are_in(self, preamble: Preamble) -> bool:
        """Raises CorruptFile."""
        ranges = [item for item in preamble.parse_ranges() if item.size_bytes and item.part in self.stops]
        if any(item.start < self.stops[item.part] for item in ranges):
            return True
        if not ranges or self.complete is None:
            return False
        return preamble.header.cut_ms <= self.complete.requested_ms or self.is_void(preamble.header.position)


@dataclass(frozen=True, slots=True)
class RefusedVersions:
    """The old versions that a pass could not delete."""

    count: int
    outcome: DeleteOutcome
    last: OldVersions
    """Its lock ends last, so a retry can test it before it reads all versions again."""


class WalObjects(ErasableObjects):
    """The WAL before *barrier*, for one erasure. An object that cannot be read counts as having erased records."""

    def __init__(self, bucket: Bucket, erased: ErasedRecords, barrier: WalPosition) -> None:
        super().__init__(bucket, bucket.keys.wal_folder)
        self._erased = erased
        self._barrier = barrier
        self._folder = bucket.keys.wal_folder

    def find_current(self, listed: Mapping[WalPosition, ObjectInfo]) -> list[WalPosition]:
        def has_erased(info: ObjectInfo) -> bool:
            return self._has_erased(info.key, info.size, partial(self._bucket.store.get, info.key)) is not False

        with self._bucket.transfers.group() as group:
            verdicts = group.imap(has_erased, listed.values())
            return [position for position, is_found in zip(listed, verdicts, strict=True) if is_found]

    def delete_current(self, positions: Iterable[WalPosition]) -> list[DeleteOutcome]:
        """Delete released objects and all multipart uploads, whose content is unknown. Return the refusals."""
        uploads = [upload for upload in self._uploads[self._folder] if self._parse_position(upload.key)]
        outcomes = self._bucket.store.delete(list(map(self._bucket.keys.wal_object, positions)))
        return [*self._abort_uploads(uploads).values(), *(item for item in outcomes if item.refused is not None)]

    def delete_old_versions(self, earlier: RefusedVersions | None) -> RefusedVersions | None:
        """Delete the noncurrent versions that have erased records. *earlier* is the result of the last attempt."""
        if self._versioned is None:
            return None
        if earlier is not None and purge_versions(self._versioned, [earlier.last]):
            return earlier
        result, listed = None, self._list_histories(self._folder)
        while batch := list(islice(listed, _BATCH_KEYS)):
            with self._bucket.transfers.group() as group:
                found = {old.key: old for old in group.imap(self._select_versions, batch) if old is not None}
            if refused := purge_versions(self._versioned, list(found.values())):
                count = len(refused) + (0 if result is None else result.count)
                result = RefusedVersions(count, refused[max(refused)], found[max(refused)])
        return result

    def describe_retained(self, before_key: str) -> list[Remainder]:
        """What Azure retains cannot be read, so every object before *before_key* counts."""
        return self._describe_retained(self._folder, lambda key: key < before_key)

    def _select_versions(self, newest_first: Sequence[ObjectVersion]) -> OldVersions | None:
        """tierd writes a key once, so a readable version also speaks for those that another client has damaged."""
        reader = as_version_reader(self._bucket.store)
        assert reader is not None
        old = newest_first if newest_first[0].marker else newest_first[1:]
        verdicts = set()
        for version in (version for version in old if not version.marker):
            get = partial(reader.get, version.key, version_id=version.version_id)
            verdicts.add(self._has_erased(version.key, version.size, get))
        is_unreadable = verdicts == {None}
        return select_all_versions(old) if any(verdicts) or is_unreadable else None

    def _has_erased(self, key: str, size_bytes: int, get: Callable[[int, int], bytes]) -> bool | None:
        """Return None if the object cannot be read."""
        if (position := self._parse_position(key)) is None:
            return False
        try:
            return self._erased.are_in(read_preamble_with(get, key, size_bytes, position))
        except AccessRefused as error:
            if not error.denied:
                raise
            return None
        except CorruptFile, NotFound, ObjectArchived, RequestRefused:
            return None

    def _parse_position(self, key: str) -> WalPosition | None:
        """Return None unless *key* is that of an object before the barrier."""
        name = self._bucket.keys.parse(key)
        return name.position if isinstance(name, WalKey) and name.position < self._barrier else None
