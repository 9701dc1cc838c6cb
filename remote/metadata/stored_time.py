"""Detects the times that a writer recorded while its clock was ahead.

Such a time would be a recovery point for records that were never uploaded. It is compared with the time at which the
bucket stored its object. The current time would not do, because it eventually passes the wrong one.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.remote.backends import backend_of
from tierd.remote.file.store import FileStore
from tierd.remote.store import ObjectInfo, ObjectStore


@dataclass(frozen=True, slots=True)
class StoredDocument[T_co]:
    """A document as its writer stored it. The times in `content` have not been checked."""

    content: T_co
    etag: str
    stored_ms: int | None


def read_stored_document[T](store: ObjectStore, key: str, parse: Callable[[bytes, str], T]) -> StoredDocument[T]:
    """Raise NotFound, RemoteUnavailable or the errors of *parse*."""
    info, raw = store.get_with_info(key)
    return StoredDocument(parse(raw, key), info.etag, find_stored_ms(store, info))


def find_stored_ms(store: ObjectStore, info: ObjectInfo) -> int | None:
    """Return the bucket's time by which it had stored the object.

    The time of a file proves nothing, because it comes from the writer's clock, a file server's or a copy tool.
    """
    return store.now_ms() if isinstance(backend_of(store), FileStore) else info.modified_ms


def is_future_time(time_ms: int, now_ms: int | None) -> bool:
    """Return whether *time_ms* is later than *now_ms*, the bucket's time when it stored the object."""
    return now_ms is not None and time_ms > now_ms + CLOCK_LIMIT_MS
