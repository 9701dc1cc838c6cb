"""A multipart upload as the uncommitted blocks of a block blob."""

import base64
import secrets
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from tierd.remote import crc
from tierd.remote.azure.responses import parse_written, to_metadata_headers
from tierd.remote.errors import NotFound, PreconditionFailed, RequestRefused
from tierd.remote.store import ObjectInfo, UploadData
from tierd.remote.upload_data import size_of

if TYPE_CHECKING:
    from tierd.remote.azure.store import AzureStore

_MAX_BLOCKS = 50_000
_ABORTED = "tierd-aborted"


class BlockUpload:
    """Azure has no upload ids: all uploads to a key share its uncommitted blocks, and any commit discards the others.

    Block ids are unique to this upload, so it then fails instead of committing the blocks of another. Thread-safe.
    """

    def __init__(self, store: AzureStore, key: str, metadata: Mapping[str, str]) -> None:
        self._store, self._key, self._metadata = store, key, metadata
        self._headers = store.build_blob_headers(key, metadata)
        self._id = secrets.token_hex(8)
        self._sizes: dict[int, int] = {}
        self._completed: ObjectInfo | None = None

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        if not 1 <= number <= _MAX_BLOCKS:
            raise RequestRefused(self._key, "BlockCountExceedsLimit", f"a blob has at most {_MAX_BLOCKS} blocks")
        if size := size_of(data):  # Azure refuses an empty block
            self._store.write("PutBlock", self._key, {"comp": "block", "blockid": self._block_id(number)}, data, crc32c)
        self._sizes[number] = size

    def complete(self) -> ObjectInfo:
        if self._completed is None:  # another commit would change the ETag
            sizes = dict(sorted(self._sizes.items()))
            if not sizes or max(sizes) != len(sizes):
                raise RequestRefused(self._key, "InvalidPart", "parts are missing")
            ids = [self._block_id(number) for number, size in sizes.items() if size]
            response = _commit(self._store, self._key, ids, self._headers)
            self._completed = parse_written(self._key, response, sum(sizes.values()), self._metadata)
        return self._completed

    def abort(self) -> None:
        discard_blocks(self._store, self._key)

    def _block_id(self, number: int) -> str:
        """All ids of a blob must have the same length."""
        return base64.b64encode(f"{self._id}{number:05}".encode()).decode()


def discard_blocks(store: AzureStore, key: str) -> None:
    """Discard the uncommitted blocks of a key that has no blob.

    Azure has no request for that, and a plain delete would also remove a blob that has just been committed. So this
    commits an empty blob unless one exists, and deletes exactly that one. Its marker identifies it after a retry.
    """
    with suppress(PreconditionFailed):
        _commit(store, key, [], {"If-None-Match": "*", **to_metadata_headers(key, {_ABORTED: "true"})})
    with suppress(NotFound, PreconditionFailed):
        info = store.head(key)
        if not info.size and _ABORTED in (info.metadata or {}):
            store.call("DeleteBlob", key, "DELETE", headers={"If-Match": info.etag})


def _commit(store: AzureStore, key: str, ids: list[str], headers: Mapping[str, str]) -> Mapping[str, str]:
    """Commit the blocks *ids* as the blob.

    `Latest` also finds committed blocks, so a retry after a lost response succeeds.
    """
    blocks = "".join(f"<Latest>{block_id}</Latest>" for block_id in ids)
    body = f'<?xml version="1.0" encoding="utf-8"?><BlockList>{blocks}</BlockList>'.encode()
    return store.write("PutBlockList", key, {"comp": "blocklist"}, body, crc.crc32c(body), headers)
