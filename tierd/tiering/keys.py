"""Keys that segments in the bucket are encrypted under: none that is still used may go."""

from tierd.base.errors import CorruptFile, StartRefused
from tierd.remote.body import body_of
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.keyring import KeyRing
from tierd.remote.manifest import parse_manifest
from tierd.remote.open import Bucket
from tierd.tiering.catalog import Catalog

_TRIED = 3


def check_keys(catalog: Catalog, ring: KeyRing) -> None:
    """Raises StartRefused when the ring lacks a key that segments need."""
    missing = {key_id: uses for key_id, uses in catalog.key_uses().items() if key_id not in ring.ids}
    if missing:
        counts = "; ".join(f"{segments} segments under {key_id!r}" for key_id, (segments, _) in sorted(missing.items()))
        raise StartRefused(
            f"remote.encryption.key.files lacks keys that the bucket still needs: {counts}; name their files again."
            " `tierd keys rotate` moves segments to the active key, and one that none needs any more may go"
        )


def try_keys(catalog: Catalog, bucket: Bucket) -> None:
    """Blocking. Raises StartRefused when a key opens none of a few segments under its id; RemoteUnavailable."""
    for key_id in sorted(bucket.ring.ids):
        tried = [_opens(bucket, row.remote.manifest_key) for row in catalog.under_key(key_id, _TRIED)]
        if False in tried and True not in tried:
            raise StartRefused(
                f"remote.encryption.key.files: {key_id!r} is not the key that the bucket's segments have under this"
                " name; put the earlier file back, and give the new key a name of its own"
            )


def _opens(bucket: Bucket, key: str) -> bool | None:
    """None: that manifest cannot tell."""
    try:
        body_of(parse_manifest(bucket.store.get(key), key), bucket.ring, key)
    except KeyMissing:
        return False
    except (NotFound, RequestRefused, CorruptFile):
        return None
    return True
