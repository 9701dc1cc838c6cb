"""Access files: round trip, exact format, and detection of truncation."""

import pytest
import zstandard

from tierd.base.errors import CorruptFile
from tierd.remote.format.acl_quota_files import AccessFile, encode_access, parse_access
from tierd.remote.format.documents import NewerFormat

ACLS = tuple((2, 3, f"topic {number}", "User:ada", "*", 3, 3) for number in range(450))
QUOTAS = (('{"user": null}', "producer_byte_rate", 1e6),)
FILE = AccessFile(taken_ms=9, enforced=True, users=2, acls=ACLS, quotas=QUOTAS)


def lines(file: AccessFile) -> bytes:
    return zstandard.ZstdDecompressor().decompressobj().decompress(encode_access(file))


def test_access_file_round_trips() -> None:
    assert parse_access(encode_access(FILE), "x") == FILE
    empty = AccessFile(taken_ms=1, enforced=False, users=0)
    assert parse_access(encode_access(empty), "x") == empty
    assert (empty.is_empty, FILE.is_empty) == (True, False)


def test_access_file_has_the_documented_format() -> None:
    assert lines(AccessFile(taken_ms=9, enforced=True, users=2, acls=ACLS[:1], quotas=QUOTAS)) == (
        b'{"version":1,"taken_ms":9,"enforced":true,"users":2}\n'
        b'{"acls":[[2,3,"topic 0","User:ada","*",3,3]]}\n'
        b'{"quotas":[["{\\"user\\": null}","producer_byte_rate",1000000.0]]}\n'
        b'{"rows":2}\n'
    )


def test_missing_line_or_newer_version_is_detected() -> None:
    all_lines = lines(FILE).splitlines(keepends=True)
    for missing in range(len(all_lines)):
        with pytest.raises(CorruptFile, match="x: byte 0"):
            parse_access(
                zstandard.ZstdCompressor().compress(b"".join(all_lines[:missing] + all_lines[missing + 1 :])), "x"
            )
    with pytest.raises(NewerFormat):
        parse_access(zstandard.ZstdCompressor().compress(b'{"version":2}\n'), "x")
