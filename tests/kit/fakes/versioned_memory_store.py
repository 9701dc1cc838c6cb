"""An in-memory bucket with S3's versioning, for tests and the simulation."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from kit.fakes.memory_store import MemoryObject, MemoryStore
from tierd.base.clock import Clock
from tierd.remote.errors import NotFound
from tierd.remote.features.versioning import NULL_VERSION, ObjectVersion
from tierd.remote.store import DeleteOutcome, ObjectInfo


@dataclass(frozen=True, slots=True)
class MemoryVersion:
    listed: ObjectVersion
    content: MemoryObject | None
    """None for a delete marker."""


class VersionedMemoryStore(MemoryStore):
    """A `MemoryStore` that also implements `VersionedStore` and `VersionReader`.

    The times of versions are rounded down to *resolution_ms*, which is 1,000 on AWS.
    """

    def __init__(self, clock: Clock, *, resolution_ms: int = 1) -> None:
        super().__init__(clock)
        self.is_suspended = False
        """Each write and delete replaces the key's null version."""
        self.is_locked = False
        """Object Lock refuses to delete any version that is not a delete marker."""
        self.history: dict[str, tuple[MemoryVersion, ...]] = {}
        """The versions of each key, newest first."""
        self._resolution_ms = resolution_ms
        self._version_numbers = itertools.count(1)

    def keeps_versions(self) -> bool:
        self.before("keeps_versions", "")
        return True

    def list_versions(self, prefix: str) -> Iterator[tuple[ObjectVersion, ...]]:
        for _, versions in itertools.groupby(self.iter_versions(prefix), lambda version: version.key):
            yield tuple(versions)

    def iter_versions(
        self, prefix: str, start_after: str | None = None, *, first_page: int | None = None
    ) -> Iterator[ObjectVersion]:
        self.before("list_versions", prefix)
        with self._lock:
            keys = sorted(key for key in self.history if key.startswith(prefix) and key > (start_after or ""))
            histories = [self.history[key] for key in keys]
        for current, *older in histories:
            yield replace(current.listed, current=True)
            yield from (version.listed for version in older)

    def list_version_folders(self, prefix: str) -> Iterator[str]:
        self.before("list_version_folders", prefix)
        with self._lock:
            tails = [key[len(prefix) :] for key in self.history if key.startswith(prefix)]
        yield from sorted({prefix + tail[: tail.index("/") + 1] for tail in tails if "/" in tail})

    def delete_versions(self, targets: Sequence[tuple[str, str]]) -> tuple[DeleteOutcome, ...]:
        outcomes = []
        for key, version_id in targets:
            self.before("delete_versions", key)
            with self._lock:
                is_refused = self.is_locked and self._find_content(key, version_id) is not None
                if not is_refused:
                    self._set_history(key, self._history_without(key, version_id))
            outcomes.append(DeleteOutcome(key, "AccessDenied: protected by Object Lock" if is_refused else None))
            self.after("delete_versions", key)
        return tuple(outcomes)

    def _keep(self, key: str, data: bytes, metadata: Mapping[str, str] | None) -> ObjectInfo:
        info = super()._keep(key, data, metadata)
        self._add_version(key, self._objects[key])
        return info

    def _remove(self, key: str) -> None:
        self._add_version(key, None)

    def _find(self, key: str, version_id: str | None = None) -> MemoryObject:
        if version_id is None:
            return super()._find(key)
        content = self._find_content(key, version_id)
        if content is None:
            raise NotFound(key, "NoSuchVersion")
        return content

    def _find_content(self, key: str, version_id: str) -> MemoryObject | None:
        versions = self.history.get(key, ())
        return next((version.content for version in versions if version.listed.version_id == version_id), None)

    def _add_version(self, key: str, content: MemoryObject | None) -> None:
        listed = ObjectVersion(
            key=key,
            version_id=NULL_VERSION if self.is_suspended else f"v{next(self._version_numbers)}",
            size=0 if content is None else content.info.size,
            modified_ms=self._clock.now_ms() // self._resolution_ms * self._resolution_ms,
            marker=content is None,
            current=False,
            etag="" if content is None else content.info.etag,
        )
        self._set_history(key, (MemoryVersion(listed, content), *self._history_without(key, listed.version_id)))

    def _history_without(self, key: str, version_id: str) -> tuple[MemoryVersion, ...]:
        return tuple(version for version in self.history.get(key, ()) if version.listed.version_id != version_id)

    def _set_history(self, key: str, versions: tuple[MemoryVersion, ...]) -> None:
        """Replace the key's versions, and make the newest one its current object."""
        if versions:
            self.history[key] = versions
        else:
            self.history.pop(key, None)
        if versions and versions[0].content is not None:
            self._objects[key] = versions[0].content
        else:
            self._objects.pop(key, None)
