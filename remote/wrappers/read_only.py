"""A store wrapper that rejects all writes. It protects the bucket in archive mode, `restore` and `verify`."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from tierd.base.errors import TierdError
from tierd.remote.errors import ObjectArchived
from tierd.remote.store import PART_BYTES, DeleteOutcome, ObjectInfo, ObjectStore, Upload, UploadData, UploadInfo


class WriteRefused(TierdError):
    """A write to a read-only bucket was attempted. This is a bug in tierd."""


class WriteRefusingStore:
    """The write methods of `ObjectStore`, each of which raises an error."""

    def refused(self, what: str) -> TierdError:
        """Return the error to raise for a write to *what*."""
        return WriteRefused(f"{what}: cannot write, because the bucket is opened read-only")

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        raise self.refused(key)

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> Upload:
        raise self.refused(key)

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        raise self.refused(", ".join(keys))

    def abort_upload(self, key: str, upload_id: str) -> None:
        raise self.refused(key)


class ReadOnlyStore(WriteRefusingStore):
    """Forwards reads to the store *plain*, and raises an error for every write."""

    def __init__(self, plain: ObjectStore) -> None:
        self.plain = plain

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        return self.plain.get(key, start, stop, if_match=if_match)

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        return self.plain.pieces(key, start, stop, use, if_match=if_match)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        return self.plain.get_with_info(key)

    def head(self, key: str) -> ObjectInfo:
        return self.plain.head(key)

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        return self.plain.list(prefix, start_after)

    def list_folders(self, prefix: str) -> Iterator[str]:
        return self.plain.list_folders(prefix)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        return self.plain.list_uploads(prefix)

    def now_ms(self) -> int | None:
        return self.plain.now_ms()

    def close(self) -> None:
        self.plain.close()


# --- A store wrapper that remembers which objects could not be read because they are in an archive storage class.
class FrozenKeyRecorder(ReadOnlyStore):
    """Records the key of each ObjectArchived, including those that a caller handles. Thread-safe."""

    def __init__(self, plain: ObjectStore) -> None:
        super().__init__(plain)
        self.frozen_keys: set[str] = set()

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        return self._record(lambda: self.plain.get(key, start, stop, if_match=if_match))

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        return self._record(lambda: self.plain.pieces(key, start, stop, use, if_match=if_match))

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        return self._record(lambda: self.plain.get_with_info(key))

    def _record[T](self, read: Callable[[], T]) -> T:
        try:
            return read()
        except ObjectArchived as error:
            self.frozen_keys.add(error.key)
            raise


def find_frozen_keys(store: ObjectStore) -> set[str]:
    """Return the keys that the recorder among the wrappers of *store* has seen so far."""
    if isinstance(store, FrozenKeyRecorder):
        return store.frozen_keys.copy()
    return find_frozen_keys(store.plain) if isinstance(store, ReadOnlyStore) else set()
