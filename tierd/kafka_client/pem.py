"""Reads PEM as leniently as Kafka's Java client does, and writes it as OpenSSL requires."""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Final, NamedTuple

CERTIFICATE: Final = "CERTIFICATE"
_BLOCK = re.compile(
    r"-----BEGIN (?P<label>[A-Z0-9 ]+)-----\s*+"
    r"(?:Proc-Type: 4,ENCRYPTED\s*DEK-Info: (?P<cipher>\S++))?"
    r"(?P<base64>[A-Za-z0-9+/=\s]*+)-----END (?P=label)-----"
)
_BEGIN = re.compile(r"^[^#\r\n]*?-----BEGIN ", re.MULTILINE)


class Block(NamedTuple):
    label: str
    content: bytes
    cipher: str | None = None
    """The header `DEK-Info` of a key with OpenSSL's traditional encryption."""

    def __repr__(self) -> str:
        return f"<{self.label}>"


def parse_pem(raw: bytes) -> list[Block]:
    """Return the blocks, of which a binary file has none. Raises ValueError if one is incomplete."""
    text = raw.decode("latin-1")
    if _BEGIN.search(_BLOCK.sub("", text)):
        raise ValueError("a PEM block is incomplete or corrupt")
    return [Block(found["label"], b64decode(found["base64"]), found["cipher"]) for found in _BLOCK.finditer(text)]


def format_pem(blocks: Iterable[Block]) -> bytes:
    lines = []
    for block in blocks:
        lines.append(f"-----BEGIN {block.label}-----")
        if block.cipher:
            lines += ["Proc-Type: 4,ENCRYPTED", f"DEK-Info: {block.cipher}", ""]
        lines += re.findall(".{1,64}", b64encode(block.content).decode())
        lines.append(f"-----END {block.label}-----")
    return "".join(f"{line}\n" for line in lines).encode()
