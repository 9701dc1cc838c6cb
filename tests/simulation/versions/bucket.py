"""A versioned bucket that keeps a journal of all writes, including those whose versions were removed since."""

from dataclasses import dataclass, replace

from kit.fakes.versioned_memory_store import VersionedMemoryStore
from simulation.bucket import Bucket, Client
from simulation.kernel import kernel
from tierd.base.clock import SystemClock
from tierd.remote.features import server
from tierd.remote.stores import factory


@dataclass(eq=False)
class Write:
    """A version or a delete marker."""

    key: str
    version_id: str
    listed_ms: int
    """Its time, rounded down to the bucket's resolution."""
    content: object
    """A `MemoryObject`, or None for a delete marker."""
    previous: Write | None
    is_foreign: bool = False

    @property
    def has_own_content(self):
        """Whether tierd has written it, or another client has put one of tierd's versions back."""
        write = self
        while write is not None and (write.is_foreign or not write.content or write.content.data != self.content.data):
            write = write.previous
        return write is not None

    def __str__(self):
        return f"{self.key} ({self.version_id} of {kernel.format_time(1000 * self.listed_ms)})"


class JournalingStore(VersionedMemoryStore):
    def __init__(self, resolution_ms):
        super().__init__(SystemClock(), resolution_ms=resolution_ms)
        self.journal = []
        self.last_writes = {}

    def _add_version(self, key, content):
        super()._add_version(key, content)
        listed = self.history[key][0].listed
        self.last_writes[key] = Write(key, listed.version_id, listed.modified_ms, content, self.last_writes.get(key))
        self.journal.append(self.last_writes[key])

    def has_version(self, write):
        return any(version.listed.version_id == write.version_id for version in self.history.get(write.key, ()))

    def list_current(self, time_ms):
        """Return the versions that were current at *time_ms*."""
        last = {write.key: write for write in self.journal if write.listed_ms <= time_ms}
        return [write for write in last.values() if write.content is not None]


class VersionedBucket(Bucket):
    """Creating one makes tierd expect versions of every `file:` bucket, for the rest of the seed."""

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.store = JournalingStore(resolution_ms := rng.choice([1, 1000]))
        self.store.is_locked = rng.random() < 0.25
        kernel.record("bucket", f"times in units of {resolution_ms} ms; Object Lock: {self.store.is_locked}")
        server._BY_SCHEME["file"] = replace(server._BY_SCHEME["file"], has_readable_versions=True)
        factory.FileStore = lambda path, **_: (VersionedClient if f"file:{path}" == self.url else Client)(path)

    def send(self, operation, key, effect):
        """Readers have no delays and no faults, so that nothing changes during a check."""
        return effect() if kernel.task.process.name.startswith("reader/") else super().send(operation, key, effect)

    def snapshot_at(self, time_ms, is_erased):
        """Return an unversioned bucket with the objects that were current at *time_ms*, unless *is_erased* since."""
        copy = self.snapshot()
        current = self.store.list_current(time_ms)
        copy.store._objects = {write.key: write.content for write in current if not is_erased(write)}
        return copy


class VersionedClient(Client):
    def keeps_versions(self):
        return self._send("get-versioning", "", self._store.keeps_versions)

    def list_versions(self, prefix):
        yield from self._send("list-versions", prefix, lambda: [*self._store.list_versions(prefix)])

    def iter_versions(self, prefix, start_after=None, *, first_page=None):
        yield from self._send("list-versions", prefix, lambda: [*self._store.iter_versions(prefix, start_after)])

    def list_version_folders(self, prefix):
        yield from self._send("list-versions", prefix, lambda: [*self._store.list_version_folders(prefix)])

    def delete_versions(self, targets):
        names = " ".join(f"{key}@{version_id}" for key, version_id in targets)
        return self._send("delete-versions", names, lambda: self._store.delete_versions(targets)) if targets else ()
