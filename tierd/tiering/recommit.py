"""Rewrites a missing manifest from the catalog."""

from dataclasses import replace

from tierd.remote.chunks import plain_chunks
from tierd.remote.crc import crc32c
from tierd.remote.manifest import encode_manifest
from tierd.storage.view import PartitionView
from tierd.tiering.copier import WriterIdentity, build_manifest, build_object_metadata
from tierd.tiering.losses import describe_missing
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.state import TiererContext


def lacks_only_manifest(row: CatalogSegment, why: str, view: PartitionView) -> bool:
    """Return whether *why*, the fault that a listing found, can and should be repaired by rewriting the manifest.

    The segment must be neither compressed nor encrypted, because only the manifest had the chunk index and the wrapped
    key. If the local segment is intact, it is uploaded again instead.
    """
    remote = row.remote
    plain = remote.size_bytes and remote.stored_bytes is None and remote.key_id is None
    if not plain or why != describe_missing(remote.manifest_key) or row.released_ms is not None:
        return False
    local_sizes = {(segment.base, segment.next_base): segment.size_bytes for segment in view.closed}
    return local_sizes.get((remote.base, remote.next_base), 0) < remote.size_bytes


def rewrite_manifest(context: TiererContext, row: CatalogSegment) -> None:
    """Blocking. Raises PreconditionFailed if the manifest exists, ClaimLost, RemoteUnavailable, RequestRefused."""
    remote, run = row.remote, context.claim_status.run
    manifest = build_manifest(
        remote, plain_chunks(remote.size_bytes), node_id=context.options.node_id, written_ms=context.clock.now_ms()
    )
    epoch = context.ownership.leader_epoch(remote.part)
    owner = WriterIdentity(epoch=epoch, incarnation=None if run is None else run.incarnation)
    raw = encode_manifest(manifest)
    context.ownership.require_can_commit(remote.part, epoch)
    store = context.bucket.store
    store.put(
        remote.manifest_key, raw, crc32c=crc32c(raw), metadata=build_object_metadata(row, owner), if_none_match=True
    )
    context.catalog.mark_copy_finished(replace(row, manifest_bytes=len(raw)))
