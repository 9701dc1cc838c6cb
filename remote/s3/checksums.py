"""The checksum headers that let an S3 server detect a request body that was corrupted in transit."""

import base64
import hashlib
from collections.abc import Buffer
from typing import Any

from tierd.remote import crc
from tierd.remote.http.request_body import verified_md5
from tierd.remote.store import UploadData


def content_md5(body: Buffer) -> str:
    """The value of the Content-MD5 header."""
    return base64.b64encode(hashlib.md5(memoryview(body), usedforsecurity=False).digest()).decode("ascii")


def checksum_params(key: str, body: UploadData, crc32c: int, *, send_crc: bool, send_md5: bool) -> dict[str, str]:
    """Parameters of PutObject or UploadPart; at least one checksum is always sent.

    The MD5 is computed here, so it cannot reveal corruption since the caller computed *crc32c*. The CRC is therefore
    checked locally in that case. Raise TransferCorrupted.
    """
    params = {"ChecksumCRC32C": crc.to_header(crc32c)} if send_crc else {}
    if send_md5 or not send_crc:
        params["ContentMD5"] = verified_md5(key, body, crc32c)
    return params


def replace_checksum_with_md5(request: Any, **_: object) -> None:
    """botocore `before-sign` handler for requests whose XML body requires a checksum.

    botocore sends CRC-32 since 1.36. Many servers require Content-MD5 instead, and some refuse both together.
    """
    for name in list(request.headers):
        if name.lower().startswith(("x-amz-checksum-", "x-amz-sdk-checksum-", "content-md5")):
            del request.headers[name]
    request.headers["Content-MD5"] = content_md5(request.body)
