"""A read-only store that shows local objects on top of a bucket, and hides some of the bucket's own."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from heapq import merge
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, Self

from tierd.remote.crc import crc32c
from tierd.remote.errors import NotFound, check_read
from tierd.remote.store import PIECE_BYTES, ObjectInfo, ObjectStore
from tierd.remote.wrappers.read_only import ReadOnlyStore

_LAST_CHARACTER = "\U0010ffff"


@dataclass(frozen=True, slots=True)
class LocalObject:
    info: ObjectInfo
    content: bytes | Path | Callable[[], bytes]
    """A function is called for each read. Only listings use the size in `info` then."""

    @classmethod
    def of_bytes(cls, key: str, raw: bytes, modified_ms: int) -> Self:
        return cls(ObjectInfo(key=key, size=len(raw), etag=f"local-{crc32c(raw)}", modified_ms=modified_ms), raw)

    def open(self) -> BinaryIO:
        """Raise NotFound if the file does not exist."""
        if isinstance(self.content, Path):
            try:
                return self.content.open("rb")
            except FileNotFoundError:
                raise NotFound(self.info.key) from None
        return BytesIO(self.content() if callable(self.content) else self.content)


class OverlayStore(ReadOnlyStore):
    """A read-only view of a bucket with local objects on top.

    Thread-safe. A local object replaces the bucket's object with its key. Reading one may raise OSError.
    """

    def __init__(
        self,
        plain: ObjectStore,
        objects: Iterable[LocalObject],
        is_hidden: Callable[[str], bool] = lambda _: False,
        *,
        unlisted: Iterable[LocalObject] = (),
    ) -> None:
        """*is_hidden* applies to the keys of *plain*. Its folders are listed even if all their objects are hidden.

        The *unlisted* objects can be read, but do not change any listing.
        """
        super().__init__(plain)
        self.objects = {item.info.key: item for item in objects}
        self._keys = sorted(self.objects)
        self._is_hidden = is_hidden
        self._unlisted = {item.info.key: item for item in unlisted}

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        if (found := self._find(key)) is None:
            return self.plain.get(key, start, stop, if_match=if_match)
        check_read(key, found.info.etag, found.info.size, start, if_match)
        return b"".join(_read_pieces(found, start or 0, stop))

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        if (found := self._find(key)) is None:
            return self.plain.pieces(key, start, stop, use, if_match=if_match)
        check_read(key, found.info.etag, found.info.size, start, if_match)
        return use(_read_pieces(found, start, stop))

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        if (found := self._find(key)) is None:
            return self.plain.get_with_info(key)
        return found.info, b"".join(_read_pieces(found, 0, None))

    def head(self, key: str) -> ObjectInfo:
        found = self._find(key)
        return self.plain.head(key) if found is None else found.info

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        listed = self.plain.list(prefix, start_after)
        stored = (info for info in listed if info.key not in self.objects and not self._is_hidden(info.key))
        local = (self.objects[key].info for key in self._list_keys(prefix) if key > (start_after or ""))
        return iter(merge(stored, local, key=lambda info: info.key))

    def list_folders(self, prefix: str) -> Iterator[str]:
        paths = (key.removeprefix(prefix).partition("/") for key in self._list_keys(prefix))
        local = {f"{prefix}{name}/" for name, slash, _ in paths if slash}
        return iter(sorted(local.union(self.plain.list_folders(prefix))))

    def _list_keys(self, prefix: str) -> Iterable[str]:
        return self._keys[bisect_left(self._keys, prefix) : bisect_left(self._keys, prefix + _LAST_CHARACTER)]

    def _find(self, key: str) -> LocalObject | None:
        """Return None if the bucket serves the key."""
        found = self.objects.get(key) or self._unlisted.get(key)
        if found is None and self._is_hidden(key):
            raise NotFound(key)
        if found is not None and callable(found.content):
            return LocalObject.of_bytes(key, found.content(), found.info.modified_ms)
        return found


def find_local_file(store: ObjectStore, key: str) -> Path | None:
    """Return the file from which an overlay among the wrappers of *store* serves the object."""
    if isinstance(store, OverlayStore) and (found := store.objects.get(key)) is not None:
        return found.content if isinstance(found.content, Path) else None
    return find_local_file(store.plain, key) if isinstance(store, ReadOnlyStore) else None


def remove_overlays(store: ObjectStore) -> ObjectStore:
    """Return the store below all overlays among the wrappers of *store*, which shows the bucket as it is now."""
    below = store
    while isinstance(store, ReadOnlyStore):
        below = store.plain if isinstance(store, OverlayStore) else below
        store = store.plain
    return below


def _read_pieces(item: LocalObject, start: int, stop: int | None) -> Iterator[bytes]:
    stop = item.info.size if stop is None else min(stop, item.info.size)
    with item.open() as file:
        file.seek(start)
        for position in range(start, stop, PIECE_BYTES):
            yield file.read(min(PIECE_BYTES, stop - position))
