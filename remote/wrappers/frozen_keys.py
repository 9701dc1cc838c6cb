"""A store wrapper that remembers which objects could not be read because they are in an archive storage class."""

from collections.abc import Callable, Iterator

from tierd.remote.errors import ObjectArchived
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.wrappers.read_only import ReadOnlyStore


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
