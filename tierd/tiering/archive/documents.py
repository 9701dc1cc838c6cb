"""What the small objects of a bucket say, asked for again only when they have changed. Blocking."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.reread import reread
from tierd.remote.store import ObjectInfo

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(slots=True)
class Documents(Generic[T]):
    """Objects of one kind by key. *read* may raise NotFound, and CorruptFile: then what it said last still counts."""

    read: Callable[[str], T | None]
    unreadable: tuple[str, ...] = ()
    """Keys of those that did not parse at the last look; each look tries them again."""
    _known: dict[str, tuple[str | None, T | None]] = field(default_factory=dict)
    """With the ETag that it had when it was read; None: it did not parse."""

    def look(self, listed: Iterable[ObjectInfo]) -> dict[str, T]:
        """All of those *listed*, which are all that there are. Raises RemoteUnavailable."""
        now: dict[str, tuple[str | None, T | None]] = {}
        for info in listed:
            before = self._known.get(info.key)
            same = before is not None and before[0] == info.etag != ""  # an empty ETag proves nothing
            now[info.key] = before if before is not None and same else self._one(info)
        self._known, self.unreadable = now, tuple(key for key, (etag, _) in now.items() if etag is None)
        return {key: value for key, (_, value) in now.items() if value is not None}

    def last(self, key: str) -> T | None:
        """What the object said when it was read last."""
        return self._known.get(key, ("", None))[1]

    def etag(self, key: str) -> str | None:
        """Of the object as it was read last."""
        found = self._known.get(key)
        return None if found is None else found[0]

    def _one(self, info: ObjectInfo) -> tuple[str | None, T | None]:
        try:
            return info.etag, reread(lambda: self.read(info.key))
        except NotFound:
            return info.etag, None
        except CorruptFile as error:
            if info.key not in self.unreadable:
                log.error("an object does not parse: %s", error)
            return None, self.last(info.key)
