"""Collects the certificates that a client trusts. Public functions raise UsageError."""

import os
import re
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.base.files import match_paths
from tierd.base.text import printable
from tierd.kafka_client.der import read_names
from tierd.kafka_client.pem import CERTIFICATE, Block, parse_pem
from tierd.kafka_client.properties_file import explain_invalid, read_named_file

_SYSTEM_BUNDLES = (
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs/ca-certificates.crt",
)
"""Where distributions keep their CAs. Python's defaults differ if it has an OpenSSL of its own."""
_HASHED_NAME = re.compile(r"[0-9a-f]{8}\.r?\d+")
_TRUSTED_FOR_SERVERS = bytes.fromhex("300c300a06082b06010505070301")
"""What `openssl x509 -addtrust serverAuth` appends to a certificate."""


def list_system_locations(properties: Mapping[str, str]) -> list[str]:
    """Return the possible files and directories of the system's CAs, or none if *properties* name other CAs."""
    if properties.keys() & {"ssl.ca.pem", "ssl.ca.location", "ssl.truststore.location"}:
        return []
    defaults = ssl.get_default_verify_paths()
    directories = os.environ.get("SSL_CERT_DIR", defaults.openssl_capath).split(":")
    file = os.environ.get("SSL_CERT_FILE", defaults.openssl_cafile)
    return list(filter(None, (file, *directories, *_SYSTEM_BUNDLES)))


def load_trust_anchors(properties: Mapping[str, str]) -> list[Block]:
    blocks: list[Block] = []
    for location in dict.fromkeys(map(os.path.realpath, list_system_locations(properties))):
        with suppress(UsageError, ValueError):
            blocks += read_pem_location(Path(location), "the system's CAs")
    if text := properties.get("ssl.ca.pem"):
        with explain_invalid("ssl.ca.pem or ssl.truststore.certificates"):
            blocks += _require_certificates(parse_pem(text.encode()))
    if location := properties.get("ssl.ca.location", ""):
        with explain_invalid("ssl.ca.location", location):
            blocks += _require_certificates(read_pem_location(Path(location), "ssl.ca.location"))
    if location := properties.get("ssl.truststore.location", ""):
        with explain_invalid("ssl.truststore.location", location):
            blocks += _read_truststore(Path(location), properties)
    return [block for block in dict.fromkeys(blocks) if block.label.endswith((CERTIFICATE, "CRL"))]


def read_pem_location(location: Path, source: str) -> list[Block]:
    """Read a file, or the files of a directory that `openssl rehash` has prepared. Also raises ValueError."""
    if not os.path.isdir(location):
        return parse_pem(read_named_file(location, source))
    blocks: list[Block] = []
    for file in sorted(match_paths(location, "*")):
        if _HASHED_NAME.fullmatch(file.name):
            with suppress(UsageError, ValueError):  # such as a link to a removed CA
                blocks += parse_pem(read_named_file(file, source))
    return blocks


def _read_truststore(file: Path, properties: Mapping[str, str]) -> list[Block]:
    """Return the certificates of a truststore, unless another property overrides it.

    `ssl.ca.location` overrides a truststore in PEM, and `ssl.ca.pem` a binary one.
    """
    raw = read_named_file(file, "ssl.truststore.location")
    if blocks := parse_pem(raw):
        return [] if "ssl.ca.location" in properties else _require_certificates(blocks)
    if "ssl.ca.pem" in properties:
        return []
    from tierd.kafka_client.key_stores import read_trusted_certificates  # slow to import

    certificates = read_trusted_certificates(raw, properties.get("ssl.truststore.password"))
    return _require_certificates([Block(CERTIFICATE, certificate) for certificate in certificates])


def _require_certificates(blocks: list[Block]) -> list[Block]:
    if not any(block.label.endswith(CERTIFICATE) for block in blocks):
        raise ValueError("it has no certificate in the expected format")
    return blocks


def mark_intermediates(anchors: Sequence[Block]) -> list[Block]:
    """Mark the certificates whose issuers are absent as trusted themselves, which they are in Java.

    Otherwise OpenSSL requires a chain up to a root. Its flag for partial chains cannot be set through librdkafka.
    """
    with explain_invalid("a trusted certificate is malformed"):
        names = {block: read_names(block.content) for block in anchors if block.label == CERTIFICATE}
    subjects = {name.subject for name in names.values()}
    without_issuer = {block for block, name in names.items() if name.issuer not in subjects}
    return [
        Block("TRUSTED CERTIFICATE", block.content + _TRUSTED_FOR_SERVERS) if block in without_issuer else block
        for block in anchors
    ]


def require_authority(anchors: Sequence[Block]) -> None:
    """Refuse a truststore that has only the brokers' own certificates, unless they are self-signed.

    Java accepts it, but librdkafka cannot verify with it. A mirror would archive no group offsets.
    """
    with suppress(ValueError):  # OpenSSL decides about unusual certificates
        names = (read_names(block.content) for block in anchors)
        if not anchors or any(name.issuer == name.subject for name in names):
            return
        from tierd.kafka_client.key_stores import is_authority, load_certificate  # slow to import

        certificates = [load_certificate(block.content) for block in anchors]
        if not any(map(is_authority, certificates)):
            raise UsageError(
                "the truststore has a server's own certificate but no CA, which librdkafka needs to verify it; add the "
                f"certificate of its issuer, {printable(certificates[0].issuer.rfc4514_string())}"
            )
