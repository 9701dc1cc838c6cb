"""Counts the requests and bytes of a verification, and limits them to a budget."""

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tierd.remote.errors import RequestRefused
from tierd.remote.store import ObjectInfo, ObjectStore, UploadInfo
from tierd.remote.wrappers.read_only import ReadOnlyStore

_PAGE = 1000
"""The number of keys in one LIST response."""


@dataclass(frozen=True, slots=True)
class Cost:
    """A number of requests and downloaded object bytes. A listing takes one request per 1,000 keys."""

    requests: int = 0
    bytes: int = 0

    def plus(self, other: Cost) -> Cost:
        return Cost(self.requests + other.requests, self.bytes + other.bytes)

    def times(self, factor: int) -> Cost:
        return Cost(self.requests * factor, self.bytes * factor)


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits of one run. None means unlimited."""

    requests: int | None = None
    bytes: int | None = None
    is_open: Callable[[], bool] = lambda: True
    """Returns whether time remains."""

    def allows(self, cost: Cost) -> bool:
        requests = self.requests is None or cost.requests <= self.requests
        return requests and (self.bytes is None or cost.bytes <= self.bytes) and self.is_open()


class CountedStore(ReadOnlyStore):
    """A read-only wrapper that counts the requests to *plain*. Thread-safe."""

    def __init__(self, plain: ObjectStore) -> None:
        super().__init__(plain)
        self._lock = threading.Lock()
        self._cost = Cost()

    def refused(self, what: str) -> RequestRefused:
        return RequestRefused(what, "ReadOnly", "verification never writes to the bucket")

    @property
    def cost(self) -> Cost:
        return self._cost

    def charge(self, cost: Cost) -> None:
        with self._lock:
            self._cost = self._cost.plus(cost)

    def _count(self, size_bytes: int = 0) -> None:
        self.charge(Cost(1, size_bytes))

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        self._count()
        data = self.plain.get(key, start, stop, if_match=if_match)
        self.charge(Cost(0, len(data)))
        return data

    def pieces[Item](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], Item], *, if_match: str | None = None
    ) -> Item:
        self._count(stop - start)
        return self.plain.pieces(key, start, stop, use, if_match=if_match)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        info, data = self.plain.get_with_info(key)
        self._count(len(data))
        return info, data

    def head(self, key: str) -> ObjectInfo:
        self._count()
        return self.plain.head(key)

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        return self._pages(self.plain.list(prefix, start_after))

    def list_folders(self, prefix: str) -> Iterator[str]:
        return self._pages(self.plain.list_folders(prefix))

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        return self._pages(self.plain.list_uploads(prefix))

    def _pages[Item](self, items: Iterator[Item]) -> Iterator[Item]:
        self._count()
        for number, item in enumerate(items, 1):
            yield item
            if number % _PAGE == 0:
                self._count()
