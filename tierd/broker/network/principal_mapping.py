"""Maps a client certificate to a principal, using its RFC 2253 subject name as Java formats it."""

from collections.abc import Iterable, Sequence
from typing import Final

from cryptography import x509
from cryptography.x509.name import NameAttribute

from tierd.base.session import USER, Principal
from tierd.config.listeners import MappingRule, map_principal

_KEYWORDS: Final = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.25": "DC",
    "0.9.2342.19200300.100.1.1": "UID",
}
_ESCAPED: Final = frozenset(',=+<>#;"\\')


class PrincipalMappingError(ValueError):
    """ssl.principal.mapping.rules yield no user name for the certificate."""


def principal_of(certificate: bytes, rules: Sequence[MappingRule]) -> Principal:
    """Return the principal of a DER *certificate*. May raise PrincipalMappingError."""
    name = distinguished_name(x509.load_der_x509_certificate(certificate).subject)
    user = map_principal(rules, name)
    if not user:
        raise PrincipalMappingError(f"ssl.principal.mapping.rules yield no user name for {name}")
    return Principal(USER, user)


def distinguished_name(name: x509.Name) -> str:
    """Format *name* with its last RDN first. An attribute without a keyword is written as its OID and hex DER."""
    return ",".join(_format_rdn(part) for part in reversed(name.rdns))


def _format_rdn(attributes: Iterable[NameAttribute[str | bytes]]) -> str:
    return "+".join(map(_format_attribute, attributes))


def _format_attribute(attribute: NameAttribute[str | bytes]) -> str:
    oid = attribute.oid.dotted_string
    keyword, value = _KEYWORDS.get(oid), attribute.value
    if keyword is None or isinstance(value, bytes):
        return f"{keyword or oid}=#{_der(attribute).hex()}"
    text = "".join(f"\\{char}" if char in _ESCAPED else char for char in value)
    trailing = len(text) - len(text.rstrip(" "))
    leading = len(text) - len(text.lstrip(" ")) if trailing < len(text) else 0
    return keyword + "=" + "\\ " * leading + text[leading : len(text) - trailing] + "\\ " * trailing


def _der(attribute: NameAttribute[str | bytes]) -> bytes:
    """Return the DER encoding of the attribute's value, by encoding a name that has only this attribute."""
    raw = x509.Name([x509.RelativeDistinguishedName([attribute])]).public_bytes()
    for _ in range(3):  # SEQUENCE of SET of SEQUENCE
        raw = raw[_header_length(raw) :]
    return raw[_header_length(raw) + raw[1] :]  # skip the OID, whose length fits in one byte


def _header_length(raw: bytes) -> int:
    """Return the offset of a DER value's contents."""
    return 2 if raw[1] < 0x80 else 2 + (raw[1] & 0x7F)
