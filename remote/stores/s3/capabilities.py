"""How requests are sent to one S3 server. The capability probe (`capability_probe.py`) selects these values."""

from dataclasses import dataclass
from enum import StrEnum


class Support(StrEnum):
    """What a server does with one conditional header of PUT."""

    ENFORCED = "enforced"
    """The write succeeds if the condition holds, and only then."""
    IGNORED = "ignored"
    """The write succeeds either way."""
    REJECTED = "rejected"
    """The write fails even if the condition holds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Features:
    """The checksums and conditional headers to use with one S3 server.

    The defaults suit AWS, and protect uploads on a server that ignores CRC-32C.
    """

    put_checksums: bool = True
    """Send CRC-32C with a single PUT."""
    put_md5: bool = True
    """Send Content-MD5 with a single PUT. It costs far more CPU than CRC-32C, so it is turned off once the server
    has been seen to verify CRC-32C."""
    part_checksums: bool = True
    """Send CRC-32C in multipart uploads: of each part, and of the whole object (FULL_OBJECT)."""
    part_md5: bool = True
    """Like `put_md5`, for parts."""
    if_none_match: Support = Support.ENFORCED
    if_match: Support = Support.ENFORCED
    unquoted_if_match: bool = False
    """Send the ETag in the If-Match of a PUT without its quotes, as Ceph RGW requires."""
