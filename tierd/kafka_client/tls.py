"""Builds Python's TLS context from librdkafka's `ssl.*` properties. All functions raise UsageError."""

import os
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, bounded_path
from tierd.kafka_client.client_properties import read_named_file

_PROPERTIES = re.compile(
    r"(ssl|https)\.ca\.(location|pem)|ssl\.(certificate|key)\.(location|pem)|ssl\.key\.password"
    r"|ssl\.keystore\.(location|password)|ssl\.(crl\.location|cipher\.suites|endpoint\.identification\.algorithm)"
    r"|enable\.ssl\.certificate\.verification"
)


def is_tls_property(name: str) -> bool:
    """Return whether this module honors the normalized property *name*."""
    return _PROPERTIES.fullmatch(name) is not None


class TlsContextCache:
    """The context for new connections to brokers."""

    def __init__(self, properties: Mapping[str, str]) -> None:
        self._context = create_context(properties, properties.get("ssl.enabled.protocols"))

    def current(self) -> ssl.SSLContext:
        return self._context


def create_context(properties: Mapping[str, str], versions: str | None) -> ssl.SSLContext:
    """Return the context for connections to brokers. *versions* is Java's `ssl.enabled.protocols`."""
    context = create_trusting_context(properties, "ssl")
    if properties.get("ssl.endpoint.identification.algorithm", "").lower() == "none":
        context.check_hostname = False
    if properties.get("enable.ssl.certificate.verification", "").lower() in ("false", "f", "0"):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if versions and "TLSv1.2" not in versions:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
    if ciphers := properties.get("ssl.cipher.suites"):
        with _explained("ssl.cipher.suites: no cipher is known by these names; use those of `openssl ciphers`"):
            context.set_ciphers(ciphers)
    if crl := properties.get("ssl.crl.location"):
        with _explained(f"ssl.crl.location: {crl} is not a readable PEM file"):
            _load_trust(context, crl)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    keystore = _read_keystore(properties)
    certificate, key = (keystore or _read_pem(properties, kind) for kind in ("certificate", "key"))
    if certificate or key:
        problem = "cannot use the client certificate: its key is missing or is another's, or ssl.key.password is wrong"
        with _in_memory(certificate) as certificate_file, _in_memory(key) as key_file, _explained(problem):
            context.load_cert_chain(certificate_file, key_file, properties.get("ssl.key.password", ""))
    return context


def create_trusting_context(properties: Mapping[str, str], prefix: str) -> ssl.SSLContext:
    """Return a context that trusts the CAs in `PREFIX.ca.pem` or `PREFIX.ca.location`, or else those of the system."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    location = properties.get(f"{prefix}.ca.location")
    if pem := properties.get(f"{prefix}.ca.pem"):
        with _explained(f"{prefix}.ca.pem has no certificate in PEM format"):
            context.load_verify_locations(cadata=pem.encode("ascii", "ignore").decode())
    elif not location or location == "probe":
        context.load_default_certs()
    else:
        with _explained(f"{prefix}.ca.location: {location} is not a readable PEM file with certificates"):
            _load_trust(context, location)
    return context


def _load_trust(context: ssl.SSLContext, location: str) -> None:
    if os.path.isdir(location):
        context.load_verify_locations(capath=location)
    else:
        with bounded_path(Path(location), MAX_CREDENTIAL_BYTES) as name:
            context.load_verify_locations(name)


def _read_pem(properties: Mapping[str, str], kind: str) -> bytes:
    if text := properties.get(f"ssl.{kind}.pem"):
        return text.encode()
    name = f"ssl.{kind}.location"
    return read_named_file(Path(properties[name]), name) if properties.get(name) else b""


def _read_keystore(properties: Mapping[str, str]) -> bytes:
    """Return the certificates and the key of the PKCS12 keystore as PEM, or nothing if there is no keystore."""
    if not (location := properties.get("ssl.keystore.location")):
        return b""
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12  # slow

    raw, password = read_named_file(Path(location), "ssl.keystore.location"), properties.get("ssl.keystore.password")
    with _explained("ssl.keystore.location: wrong ssl.keystore.password, or not PKCS12"):
        key, certificate, chain = pkcs12.load_key_and_certificates(raw, password.encode() if password else None)
    if key is None or certificate is None:
        raise UsageError(f"ssl.keystore.location: {location} has no private key with a certificate")
    certificates = b"".join(item.public_bytes(Encoding.PEM) for item in (certificate, *chain))
    return certificates + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


@contextmanager
def _explained(problem: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError):
        raise UsageError(problem) from None


@contextmanager
def _in_memory(content: bytes) -> Iterator[str]:
    """Yield the name of a file that is never on a disk. The ssl module reads keys only from files."""
    with open(os.memfd_create("tierd"), "wb", buffering=0) as file:
        file.write(content)
        yield f"/proc/self/fd/{file.fileno()}"
