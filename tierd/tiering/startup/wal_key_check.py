"""Checks that a start can decrypt the WAL objects that it must recover, before it fences their writer. Blocking."""

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from itertools import groupby

from tierd.archive.wal.downloads import read_preambles
from tierd.archive.wal.plan import build_plan
from tierd.archive.wal.range_filter import RangeFilter
from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.text import printable
from tierd.remote.errors import KeyMissing, NotFound
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.wal.preamble import Preamble, read_preamble
from tierd.tiering.startup.wal_comparison import WalComparison

_MAX_MESSAGE_CHARS = 1000


def require_wal_keys(bucket: Bucket, found: WalComparison, claims: Sequence[OwnerClaim]) -> None:
    """Raise StartRefused if a needed key is missing or wrong. Raise RemoteUnavailable."""
    plan = build_plan(found.tail, claims, found.lacking)
    wanted = RangeFilter(plan, (item for item in plan.partitions.values() if item.added))
    for _, of_run in groupby(wanted.select_objects().items(), lambda item: item[0].epoch):
        objects = dict(of_run)
        try:
            _open_run_key(bucket, objects, found.tail.preamble)
        except KeyMissing as error:
            if _has_needed_object(bucket, objects, wanted):
                cause = printable(str(error), _MAX_MESSAGE_CHARS)
                raise StartRefused(f"cannot recover the write-ahead log of {bucket.url}: {cause}") from error


def _open_run_key(bucket: Bucket, objects: Mapping[WalPosition, ObjectInfo], known: Preamble | None) -> None:
    """Raise KeyMissing. The active key is fixed for a run, so one readable header suffices."""
    for position, info in reversed(list(objects.items())):
        with suppress(NotFound, CorruptFile):  # the conversion reports them
            preamble = known if known and known.key == info.key else read_preamble(bucket.store, info, position)
            if (encryption := preamble.header.encryption) is not None:
                bucket.ring.open(encryption, info.key)
            return


def _has_needed_object(bucket: Bucket, objects: Mapping[WalPosition, ObjectInfo], wanted: RangeFilter) -> bool:
    with closing(read_preambles(bucket, objects)) as preambles:
        return any(wanted.is_needed(found) for found in preambles)
