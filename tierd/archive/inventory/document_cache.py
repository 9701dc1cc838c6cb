"""A cache of the bucket's small metadata objects, each of which is read again only if its ETag changes. Blocking."""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.store import ObjectInfo
from tierd.remote.transfer.task_group import TaskGroup

log = logging.getLogger(__name__)


@dataclass(slots=True)
class DocumentCache[T]:
    """Parsed objects of one kind, by key. If *read* raises CorruptFile, the previous value is kept."""

    read: Callable[[str], T | None]
    unreadable: tuple[str, ...] = ()
    """The keys that failed to parse in the last refresh. Every refresh retries them."""
    _entries: dict[str, tuple[str | None, T | None]] = field(default_factory=dict)
    """The ETag and value of each object. The ETag is None if the object failed to parse."""

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def refresh(self, listed: Sequence[ObjectInfo], group: TaskGroup) -> dict[str, T]:
        """Return the values of the *listed* objects, and forget all others. Raises RemoteUnavailable.

        The new and changed objects are read in parallel in *group*.
        """
        changed = [info for info in listed if not info.etag or info.etag != self.etag(info.key)]  # "" proves nothing
        loaded = {info.key: entry for info, entry in zip(changed, group.imap(self._load, changed), strict=True)}
        current = {info.key: loaded.get(info.key) or self._entries[info.key] for info in listed}
        self._entries, self.unreadable = current, tuple(key for key, (etag, _) in current.items() if etag is None)
        return {key: value for key, (_, value) in current.items() if value is not None}

    def forget(self, key: str) -> None:
        self._entries.pop(key, None)

    def last(self, key: str) -> T | None:
        """Return the most recently read value of *key*."""
        return self._entries.get(key, ("", None))[1]

    def etag(self, key: str) -> str | None:
        found = self._entries.get(key)
        return None if found is None else found[0]

    def _load(self, info: ObjectInfo) -> tuple[str | None, T | None]:
        try:
            return info.etag, retry_if_corrupt(lambda: self.read(info.key))
        except NotFound:
            return info.etag, None
        except CorruptFile as error:
            if info.key not in self.unreadable:
                log.error("cannot parse a metadata object: %s", error)
            return None, self.last(info.key)
