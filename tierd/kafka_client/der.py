"""Splits ASN.1 values in DER, for the few fields of stores and certificates that no library call returns."""

from typing import NamedTuple


class Element(NamedTuple):
    tag: int
    content: bytes

    def split(self) -> list["Element"]:
        return split_elements(self.content)


def split_elements(raw: bytes) -> list[Element]:
    """Return the consecutive values in *raw*. Raises ValueError, also for BER's indefinite lengths."""
    elements, position = [], 0
    while position < len(raw):
        tag, length = raw[position : position + 2]
        position += 2
        if length == 0x80:
            raise ValueError("indefinite length")
        if length > 0x80:
            start, position = position, position + length - 0x80
            length = int.from_bytes(raw[start:position])
        if position + length > len(raw):
            raise ValueError("truncated value")
        elements.append(Element(tag, raw[position : position + length]))
        position += length
    return elements


def split_sequence(raw: bytes) -> list[Element]:
    """Return the fields of the one value in *raw*. Raises ValueError."""
    (sequence,) = split_elements(raw)
    return sequence.split()


class CertificateNames(NamedTuple):
    issuer: bytes
    subject: bytes


def read_names(certificate: bytes) -> CertificateNames:
    """Raises ValueError. Unlike `cryptography`, this accepts the public roots that violate RFC 5280."""
    signed, _, _ = split_sequence(certificate)
    _algorithm, issuer, _validity, subject, _key = (field.content for field in signed.split() if field.tag == 0x30)
    return CertificateNames(issuer, subject)
