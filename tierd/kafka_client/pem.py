"""Reads and writes PEM, and splits the ASN.1 values inside it."""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Final, NamedTuple

# --- Reads PEM as leniently as Kafka's Java client does, and writes it as OpenSSL requires.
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


# --- Splits ASN.1 values in DER or BER, for the few fields of stores and certificates that no library call returns.
# All functions raise ValueError.
_CONSTRUCTED = 0x20
_LONG_TAG = 0x1F
_INDEFINITE = 0x80
_END_OF_CONTENTS = b"\0\0"
_MAX_ELEMENTS = 100_000
"""More certificates or keys than fit into a file of the maximum size."""


class Element(NamedTuple):
    tag: int
    content: bytes

    def split(self) -> list[Element]:
        return split_elements(self.content)

    def read_octets(self) -> bytes:
        """Return the value of an OCTET STRING, which BER may divide into nested pieces."""
        if not self.tag & _CONSTRUCTED:
            return self.content
        octets, position = bytearray(), 0
        while position < len(self.content):
            tag, position, length = _read_header(self.content, position)
            if length and not tag & _CONSTRUCTED:
                octets += self.content[position : position + length]
                position += length
        return bytes(octets)


def split_elements(raw: bytes) -> list[Element]:
    """Return the consecutive values in *raw*."""
    elements, position = [], 0
    while position < len(raw):
        element, position = _read_element(raw, position)
        elements.append(element)
        if len(elements) > _MAX_ELEMENTS:
            raise ValueError("too many values")
    return elements


def split_sequence(raw: bytes) -> list[Element]:
    """Return the fields of the first value in *raw*."""
    sequence, _ = _read_element(raw, 0)
    return sequence.split()


def _read_element(raw: bytes, position: int) -> tuple[Element, int]:
    """Return the value at *position*, and the position after it."""
    tag, start, length = _read_header(raw, position)
    if length is not None:
        return Element(tag, raw[start : start + length]), start + length
    stop = _skip_indefinite_content(raw, start)
    return Element(tag, raw[start : stop - len(_END_OF_CONTENTS)]), stop


def _read_header(raw: bytes, position: int) -> tuple[int, int, int | None]:
    """Return the tag, the start of the content, and its length, which is None if it is indefinite."""
    tag, length = raw[position : position + 2]
    start = position + 2
    if tag & _LONG_TAG == _LONG_TAG:
        raise ValueError("unsupported tag")
    if length == _INDEFINITE:
        return tag, start, None
    if length > _INDEFINITE:
        start += length - _INDEFINITE
        length = int.from_bytes(raw[position + 2 : start])
    if start + length > len(raw):
        raise ValueError("truncated value")
    return tag, start, length


def _skip_indefinite_content(raw: bytes, position: int) -> int:
    depth = 1
    while depth:
        if raw.startswith(_END_OF_CONTENTS, position):
            depth -= 1
        _, position, length = _read_header(raw, position)
        if length is None:
            depth += 1
        else:
            position += length
    return position


class CertificateNames(NamedTuple):
    issuer: bytes
    subject: bytes


def read_names(certificate: bytes) -> CertificateNames:
    """Unlike `cryptography`, this accepts the public roots that violate RFC 5280."""
    signed, _, _ = split_sequence(certificate)
    _algorithm, issuer, _validity, subject, _key = (field.content for field in signed.split() if field.tag == 0x30)
    return CertificateNames(issuer, subject)
