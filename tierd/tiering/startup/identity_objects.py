"""Restores the archive object and the newest claim from the catalog's copies. Without them, no run can start. Blocking.

One of the two must be intact. It proves that this is the right bucket, and not an empty mount point or another archive.
"""

from tierd.archive.catalog.catalog import Catalog
from tierd.remote.metadata.archive_id import ARCHIVE, Archive
from tierd.remote.metadata.claims import CLAIM, ClaimHolder, OwnerClaim, is_foreign, list_claimed_epochs
from tierd.remote.store_factory import Bucket

_ARCHIVE, _CLAIM = "archive_object", "held_claim"


def save_archive(catalog: Catalog, archive: Archive) -> None:
    if catalog.get(_ARCHIVE) != (text := ARCHIVE.encode(archive).decode()):
        catalog.put(_ARCHIVE, text)


def save_claim(catalog: Catalog, claim: OwnerClaim) -> None:
    catalog.put(_CLAIM, CLAIM.encode(claim).decode())


def was_wal_enabled(catalog: Catalog) -> bool:
    """Return whether the last run that held its claim has written a write-ahead log."""
    text = catalog.get(_CLAIM)
    return text is not None and bool(CLAIM.parse(text.encode(), _CLAIM).writes_wal)


def restore_identity_object(bucket: Bucket, catalog: Catalog, holder: ClaimHolder) -> str | None:
    """Rewrite the one that is corrupt or missing, if *holder* still owns the bucket. Return its key, or else None.

    Raises NewerFormat, RemoteUnavailable and the other errors of a write.
    """
    store, keys = bucket.store, bucket.keys
    archive_text, claim_text = catalog.get(_ARCHIVE), catalog.get(_CLAIM)
    if archive_text is None or claim_text is None:
        return None
    archive = ARCHIVE.parse(archive_text.encode(), _ARCHIVE)
    claim = CLAIM.parse(claim_text.encode(), _CLAIM)
    if is_foreign(claim, holder) or list_claimed_epochs(store, keys)[-1:] != [claim.epoch]:
        return None
    claim_key = keys.owner(claim.epoch)
    stored_archive, archive_etag = ARCHIVE.now(store, keys.archive, _ignore)
    stored_claim, claim_etag = CLAIM.now(store, claim_key, _ignore)
    if stored_archive is None and stored_claim is not None and stored_claim.incarnation == claim.incarnation:
        ARCHIVE.put(store, keys.archive, archive, if_none_match=archive_etag is None, if_match=archive_etag)
        return keys.archive
    is_same_archive = stored_archive is not None and stored_archive.archive_id == archive.archive_id
    if stored_claim is None and claim_etag is not None and is_same_archive:
        CLAIM.put(store, claim_key, claim, if_match=claim_etag)
        return claim_key
    return None


def _ignore(raw: bytes, why: str) -> None:
    """The catalog has the object's content, so the corrupt bytes are not kept."""
