"""Reads all claims (fencing records) for a start. Blocking.

Every start adds a claim, and none is ever changed. So the catalog keeps a copy of each, which is used for as long as
the listing shows the same ETag. The newest claim decides who owns the bucket, and is always read.
"""

from contextlib import suppress

from tierd.archive.catalog.catalog import Catalog
from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import CorruptFile, DiskFull
from tierd.remote.errors import NotFound
from tierd.remote.metadata.claims import CLAIM, OwnerClaim
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import OwnerKey
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket

KEY_PREFIX = "claim/"
"""In the catalog's `meta` table, followed by the epoch. A value has the ETag, a line break, and the claim."""


def read_claims(bucket: Bucket, catalog: Catalog) -> list[OwnerClaim]:
    """Return the bucket's claims, oldest first. Raises CorruptFile and RemoteUnavailable."""
    parsed = ((bucket.keys.parse(info.key), info) for info in bucket.store.list(bucket.keys.owner_folder))
    listed = {key.epoch: info for key, info in parsed if isinstance(key, OwnerKey)}
    epochs = sorted(listed)
    found = {epoch: _read_copy(catalog, epoch, listed[epoch]) for epoch in epochs[:-1]}
    unread = [epoch for epoch in epochs if found.get(epoch) is None]
    found |= zip(unread, bucket.transfers.map(lambda epoch: _download(bucket, catalog, epoch), unread), strict=True)
    return [claim for epoch in epochs if (claim := found[epoch]) is not None]


def _read_copy(catalog: Catalog, epoch: int, listed: ObjectInfo) -> OwnerClaim | None:
    etag, _, text = (catalog.get(f"{KEY_PREFIX}{epoch}") or "").partition("\n")
    if etag and etag == listed.etag:
        with suppress(CorruptFile):
            return CLAIM.parse(text.encode(), "a claim in the catalog")
    return None


def _download(bucket: Bucket, catalog: Catalog, epoch: int) -> OwnerClaim | None:
    key = bucket.keys.owner(epoch)
    try:
        info, raw = bucket.store.get_with_info(key)
        claim = CLAIM.parse(raw, key)
    except NotFound:
        return None
    except NewerFormat, LimitExceeded:
        raise
    except CorruptFile as error:
        remedy = "restore this object, or make sure that no other tierd uses the bucket and delete it"
        raise CorruptFile(error.where, error.position, f"{error.reason}; {remedy}") from error
    if catalog.get(name := f"{KEY_PREFIX}{epoch}") != (text := f"{info.etag}\n{raw.decode()}"):
        with suppress(DiskFull):
            catalog.put(name, text)
    return claim
