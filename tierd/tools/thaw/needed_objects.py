"""The objects that a command needs. Blocking.

They come from a *rehearsal*: the command's own planning code, run without writes. It names the segments that the
command would only download, and really reads whatever decides about further reads. If such an object is frozen, it is
needed too, and the result is provisional.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from itertools import batched, chain, takewhile
from pathlib import Path
from tempfile import gettempdir

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.inventory.segment_table import create_block_store
from tierd.archive.listing.packed_sequence import PackedSequence
from tierd.base.errors import Archived
from tierd.remote.errors import ObjectArchived
from tierd.remote.features.glacier import ColdObject, GlacierStore
from tierd.remote.object_keys import IndexKey, Keys, ObjectKind, SegmentObject
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.frozen_keys import find_frozen_keys
from tierd.tools.thaw.folder_keys import FolderKeys

_FOLDERS_IN_FLIGHT = 8
_BLOCK_OBJECTS = 1_000


@dataclass(slots=True)
class NeededObjects:
    """The result of a rehearsal, which may add to it from any thread."""

    planned: FolderKeys = field(default_factory=FolderKeys)
    """The keys that the command would read, whatever their storage class."""
    blocking: set[str] = field(default_factory=set)
    """The keys that the rehearsal itself could not read. Their contents may call for further objects."""
    problems: list[str] = field(default_factory=list)
    """Why the command would fail even if nothing were frozen."""
    is_interrupted: bool = False
    """Whether a frozen object has ended the rehearsal."""

    def add_segments(self, segments: Iterable[RemoteSegment]) -> None:
        """Add all objects of *segments*."""
        self.planned.update(segment.stem + kind for segment in segments if segment.size_bytes for kind in ObjectKind)


Rehearsal = Callable[[NeededObjects], object]


def run_rehearsal(bucket: Bucket, rehearse: Rehearsal) -> NeededObjects:
    """Rehearse a command, and return the objects that it needs.

    *rehearse* must read through *bucket*, a read-only one from `open_bucket`. Raises what the command would.
    """
    needed = NeededObjects()
    try:
        rehearse(needed)
    except Archived as error:
        if isinstance(error, ObjectArchived):  # a listing of old versions may raise it too
            needed.blocking.add(error.key)
        needed.is_interrupted = True
    needed.blocking |= find_frozen_keys(bucket.store)
    if any(isinstance(bucket.keys.parse(key), IndexKey) for key in needed.blocking):
        # Without its key index, the command has planned to scan every segment.
        needed.planned = FolderKeys()
        needed.blocking = {key for key in needed.blocking if not key.endswith(ObjectKind.LOG)}
    return needed


def find_cold_objects(bucket: Bucket, store: GlacierStore, needed: NeededObjects) -> Sequence[ColdObject]:
    """Return the needed objects that are in an archive storage class, whether restored or not."""
    needed.planned.update(needed.blocking)
    metadata = {cold.key: cold for cold in _list_metadata(bucket.keys, store, needed)}

    def list_folder(keys: set[str]) -> list[ColdObject]:
        shared = takewhile(lambda pair: pair[0] == pair[1], zip(min(keys), max(keys), strict=False))
        prefix = "".join(char for char, _ in shared)
        return [cold for cold in store.list_cold(prefix) if cold.key in keys and cold.key not in metadata]

    blocks = create_block_store(Path(gettempdir()))
    found = PackedSequence(blocks, asdict, lambda fields: ColdObject(**fields))
    with bucket.transfers.group() as group:
        listed = chain.from_iterable(group.imap(list_folder, needed.planned.iter_folders(), _FOLDERS_IN_FLIGHT))
        for block in batched(chain(metadata.values(), listed), _BLOCK_OBJECTS, strict=False):
            found.add_block(block)
    return found


def _list_metadata(keys: Keys, store: GlacierStore, needed: NeededObjects) -> Iterator[ColdObject]:
    """Yield all metadata if some is frozen. It is small, and a scan would reveal only one object in each round."""
    if any(_is_metadata(keys, key) for key in needed.blocking):
        yield from (cold for cold in store.list_cold(keys.own_folder) if _is_metadata(keys, cold.key))
    if needed.is_interrupted:
        manifests = (keys.parse(key) for key in needed.blocking if key.endswith(ObjectKind.MANIFEST))
        names = (manifest.name for manifest in manifests if isinstance(manifest, SegmentObject))
        for folder in {keys.topic_folder(name.topic, name.topic_id) for name in names}:
            yield from (cold for cold in store.list_cold(folder) if cold.key.endswith(ObjectKind.MANIFEST))


def _is_metadata(keys: Keys, key: str) -> bool:
    return not isinstance(keys.parse(key), SegmentObject | IndexKey | None)
