"""What `tierd erase --key` may remove, and where erased records must not be. It imports nothing of tierd."""

import json
import math
from dataclasses import dataclass, field
from functools import cache

from kit.checkers.compressed_objects import expand

_RECORDS = "tierd/erasures/"
_JOURNAL = "key-erasures.json"
_expand = cache(expand)


@dataclass(eq=False)
class KeyErasure:
    """One run of the command in own mode."""

    topic: str
    keys: list
    node: str
    daemon: object
    served: list = field(default_factory=list)
    """The entries that it must erase."""
    ended_ms: int | None = None
    stops: dict | None = None
    """The end offsets that it has reported, by topic and partition."""
    ids: set = field(default_factory=set)
    """Those that it has added to the daemon's journal."""
    erased_ms: int | None = None
    """When it was known to be complete."""

    def may_remove(self, entry):
        """Later records stay, even at a reused offset. A second host that was running has no order with the command."""
        if not self.names(entry):
            return False
        if self.ended_ms is None:
            return True
        is_concurrent = entry.node != self.node and entry.run_started_ms <= self.ended_ms
        return self.is_below_end(entry) and (entry.appended_ms <= self.ended_ms or is_concurrent)

    def names(self, entry):
        return entry.key in self.keys and entry.topic.partition(".")[0] == self.topic

    def is_below_end(self, entry):
        stop = math.inf if self.stops is None else self.stops.get((entry.topic, entry.partition), 0)
        return (entry.offset or 0) < stop

    def find_in(self, raw):
        """Return an entry of `served` whose key and value are anywhere in *raw*, compressed or not."""
        return next((entry for entry in self.served if _encode(entry) in _expand(raw)), None)

    def __str__(self):
        return f"the erasure of {self.keys} in {self.topic} on {self.node}"


class MirrorKeyErasure(KeyErasure):
    """It covers offsets of the source's topic, in every history and whenever they are fetched."""

    def may_remove(self, entry):
        return self.names(entry) and self.is_below_end(entry)


class WatchKeyErasure(KeyErasure):
    """After a truncation, it also covers the earlier records above its end, and later ones below."""

    def may_remove(self, entry):
        if not self.names(entry):
            return False
        return self.ended_ms is None or entry.appended_ms <= self.ended_ms or self.is_below_end(entry)


def _encode(entry):
    """In a batch, the key and the value each follow their length. A mirror's ledger appends the history to a value."""
    return b"".join(bytes([2 * len(part)]) + part for part in (entry.key, entry.value.partition(b"@")[0]))


def iter_objects(store):
    """Yield the name and the bytes of each object, old version and multipart upload."""
    yield from ((info.key, store.get(info.key)) for info in store.list(""))
    for write in getattr(store, "journal", ()):
        if write.content is not None and store.has_version(write):
            yield str(write), write.content.data
    for upload in store.uploads.values():
        yield f"the multipart upload of {upload.key}", b"".join(part for _, part in sorted(upload.parts.items()))


def iter_files(*roots):
    paths = (path for root in roots for path in sorted(root.rglob("*")))
    yield from ((str(path), path.read_bytes()) for path in paths if path.is_file())


def read_journal(node):
    """Return whether each erasure in the state directory is complete, by its id."""
    path = node.state / _JOURNAL
    return _by_id(json.loads(path.read_bytes())["erasures"] if path.exists() else ())


def read_records(store):
    """Like `read_journal`, for the bucket."""
    return _by_id(json.loads(store.get(info.key)) for info in store.list(_RECORDS))


def _by_id(documents):
    return {document["erasure_id"]: document.get("is_complete", False) for document in documents}
