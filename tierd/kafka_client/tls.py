"""The TLS configuration of tierd's own client and of librdkafka, from normalized `ssl.*` properties.

Both get the same PEM, through files in memory, so they accept the same stores and trust the same brokers.
"""

import logging
import os
import re
import ssl
import stat
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.base.files import open_memory_file
from tierd.kafka_client.client_certificate import load_client_certificate
from tierd.kafka_client.pem import CERTIFICATE, format_pem
from tierd.kafka_client.properties_file import explain_invalid
from tierd.kafka_client.trust_anchors import (
    list_system_locations,
    load_trust_anchors,
    mark_intermediates,
    read_pem_location,
    require_authority,
)

log = logging.getLogger(__name__)

_PROPERTIES = re.compile(
    r"(ssl|https)\.((ca|certificate|key)\.(location|pem)|(key|trust)store\.(location|password)|key\.password"
    r"|crl\.location|cipher\.suites|enabled\.protocols|endpoint\.identification\.algorithm)"
    r"|enable\.ssl\.certificate\.verification"
)
_JAVA_SUITE = re.compile(r"(?:TLS|SSL)_(\w+)_WITH_(\w+)")
_NO_TLS12_SUITE = "ECDHE-PSK-CHACHA20-POLY1305"
"""OpenSSL refuses an empty list. It never offers this suite, because there is no pre-shared key."""


def is_tls_property(name: str) -> bool:
    """Return whether this module honors the normalized property *name*."""
    return _PROPERTIES.fullmatch(name) is not None


class TlsConfig:
    """One valid state of the files that the properties name. Immutable."""

    def __init__(self, properties: Mapping[str, str]) -> None:
        """Raises UsageError."""
        self._verifies = properties.get("enable.ssl.certificate.verification", "").lower() not in ("false", "f", "0")
        self._checks_host = properties.get("ssl.endpoint.identification.algorithm", "").lower() != "none"
        self._ciphers = _translate_cipher_suites(properties.get("ssl.cipher.suites", ""))
        self._key_password = properties.get("ssl.key.password", "")
        anchors = load_trust_anchors(properties)
        if self._verifies:
            require_authority(anchors)
        self.trusted_pem = format_pem(mark_intermediates(anchors))
        client_blocks = load_client_certificate(properties, anchors)
        self.client_certificate = next((block.content for block in client_blocks if block.label == CERTIFICATE), None)
        """In DER, without its chain."""
        self._client_pem = format_pem(client_blocks)
        self._revoked_pem = _load_revocations(properties.get("ssl.crl.location"))
        self.context = self._create_context()
        if "TLSv1.2" not in properties.get("ssl.enabled.protocols", "TLSv1.2"):
            self.context.minimum_version = ssl.TLSVersion.TLSv1_3

    def _create_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2  # Debian's Python sets none
        context.check_hostname = self._verifies and self._checks_host
        if not self._verifies:
            context.verify_mode = ssl.CERT_NONE
        if self._ciphers:
            with _explain_refusal("ssl.cipher.suites: no cipher is known by these names; use Java's or OpenSSL's"):
                context.set_ciphers(self._ciphers)
        if pem := self.trusted_pem + self._revoked_pem:
            with _explain_refusal("cannot load a trusted certificate or CRL"), _in_memory(pem) as file:
                context.load_verify_locations(file)
        if self._revoked_pem:
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        if self._client_pem:
            problem = "cannot use the client's key: it does not fit the certificate, or ssl.key.password is wrong"
            with _explain_refusal(problem), _in_memory(self._client_pem) as file:
                context.load_cert_chain(file, password=self._key_password)
        return context

    @contextmanager
    def open_for_librdkafka(self) -> Iterator[dict[str, str]]:
        """Yield librdkafka's properties. Their files exist only inside the block, so create the client there."""
        contents = {
            "ssl.ca.location": self.trusted_pem,
            "ssl.crl.location": self._revoked_pem,
            "ssl.certificate.location": self._client_pem,
            "ssl.key.location": self._client_pem,
        }
        options = {
            "ssl.key.password": self._key_password,
            "ssl.cipher.suites": self._ciphers,
            "ssl.endpoint.identification.algorithm": "https" if self._checks_host else "none",
            "enable.ssl.certificate.verification": "true" if self._verifies else "false",
        }
        with ExitStack() as stack:
            files = {name: stack.enter_context(_in_memory(pem)) for name, pem in contents.items() if pem}
            yield files | {name: value for name, value in options.items() if value}


class TlsReloader:
    """Loads the files again when they have changed, and keeps their last valid state. Thread-safe."""

    def __init__(self, properties: Mapping[str, str]) -> None:
        """Raises UsageError."""
        self._properties = properties
        self._paths = [value for name, value in properties.items() if name.endswith(".location")]
        self._lock = threading.Lock()
        self._loaded_versions = self._reported_versions = self._read_versions()
        self._config = TlsConfig(properties)

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection. Blocks."""
        return self.current_config().context

    def current_config(self) -> TlsConfig:
        """Return the same object until the next renewal. Blocks."""
        with self._lock:
            versions = self._read_versions()  # before the content, so that a concurrent write causes another reload
            if versions == self._loaded_versions:
                return self._config
            try:
                self._config = TlsConfig(self._properties)
            except UsageError as error:
                if versions != self._reported_versions:
                    log.warning("cannot load the Kafka client's changed certificates; keeping the old ones: %s", error)
            else:
                log.info("loaded the Kafka client's changed certificates")
                self._loaded_versions = versions
            self._reported_versions = versions
            return self._config

    def check_files(self) -> None:
        """Raise UsageError if the files have changed and are invalid. Deleted ones are no error. Blocks."""
        self.current_config()
        with self._lock:
            pairs = zip(self._loaded_versions, self._reported_versions, strict=True)
            if any(new not in (old, None) for old, new in pairs):
                TlsConfig(self._properties)

    def _read_versions(self) -> list[tuple[int, ...] | None]:
        return [_read_version(path) for path in (*self._paths, *list_system_locations(self._properties))]


def load_broker_tls(properties: Mapping[str, str]) -> TlsReloader | None:
    """Return None if the connections to brokers have no TLS. Raises UsageError."""
    if not properties.get("security.protocol", "").upper().endswith("SSL"):
        return None
    names = [name for name in properties if is_tls_property(name) and not name.startswith("https.")]
    return _share_reloader(frozenset((name, properties[name]) for name in names))


def load_token_endpoint_tls(properties: Mapping[str, str]) -> TlsReloader:
    """Use the `https.*` properties, which have the meaning of the `ssl.*` ones. Raises UsageError."""
    names = [name for name in properties if name.startswith("https.")]
    try:
        return _share_reloader(frozenset((name.replace("https", "ssl", 1), properties[name]) for name in names))
    except UsageError as error:
        raise UsageError(f"TLS of the token endpoint (https.* or sasl.jaas.config): {error}") from None


@lru_cache(maxsize=8)
def _share_reloader(properties: frozenset[tuple[str, str]]) -> TlsReloader:
    """The clients of a process share a reloader, so one that starts during a renewal has the last valid state too."""
    return TlsReloader(dict(properties))


def _read_version(path: str) -> tuple[int, ...] | None:
    """Return what changes when a file is written or replaced. A pipe can be read only once, and has no version."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return None
    if stat.S_ISFIFO(status.st_mode):
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _load_revocations(location: str | None) -> bytes:
    if location is None:
        return b""
    with explain_invalid("ssl.crl.location", location):
        blocks = read_pem_location(Path(location), "ssl.crl.location")
        if not blocks:
            raise ValueError("it is not in PEM format")
    return format_pem(blocks)


def _translate_cipher_suites(text: str) -> str:
    """Return OpenSSL's list for TLS 1.2. Neither library can restrict the suites of TLS 1.3."""
    names = re.findall(r"[^\s,:]+", text)
    older = [name for name in names if not name.startswith(("TLS_AES_", "TLS_CHACHA20_"))]
    if names and not older:
        return _NO_TLS12_SUITE
    return ":".join(map(_translate_cipher_suite, older))


def _translate_cipher_suite(name: str) -> str:
    if (found := _JAVA_SUITE.fullmatch(name)) is None:
        return name
    exchange, cipher = found.groups()
    cipher = cipher.replace("AES_", "AES").replace("_CBC", "").replace("POLY1305_SHA256", "POLY1305")
    return f"{exchange}_{cipher}".removeprefix("RSA_").replace("_", "-")


@contextmanager
def _explain_refusal(problem: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None)
        raise UsageError(f"{problem} ({reason})" if reason else problem) from None


@contextmanager
def _in_memory(content: bytes) -> Iterator[str]:
    """Yield the name of a file that is never on a disk."""
    with open_memory_file() as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"
