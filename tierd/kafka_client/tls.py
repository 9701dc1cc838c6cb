"""The TLS configuration of tierd's own client and of librdkafka, from normalized `ssl.*` properties.

Both get the same PEM, through files in memory, so they accept the same stores and trust the same brokers.
"""

import logging
import os
import re
import ssl
import stat
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import UsageError
from tierd.base.files import match_paths, open_memory_file
from tierd.base.text import printable
from tierd.kafka_client.client_properties import explain_invalid, read_named_file
from tierd.kafka_client.pem import CERTIFICATE, Block, format_pem, parse_pem, read_names

if TYPE_CHECKING:
    from tierd.kafka_client.key_stores import KeyEntry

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


# --- Loads the certificate and key that a client presents, from a keystore or from PEM.
_KEY = "PRIVATE KEY"
_KEYSTORE = "ssl.keystore.location"


def load_client_certificate(properties: Mapping[str, str], anchors: Sequence[Block]) -> list[Block]:
    """Return the chain and then the key, or nothing if there is no key. Raises UsageError.

    The key may still need `ssl.key.password`. The trusted *anchors* help to choose among several keys.
    """
    if location := properties.get(_KEYSTORE):
        raw = read_named_file(Path(location), _KEYSTORE)
        with explain_invalid(_KEYSTORE, location):
            if not parse_pem(raw):
                return _read_keystore(raw, properties, anchors)
    chain = _read_pem(properties, "certificate", CERTIFICATE)
    keys = _read_pem(properties, "key", _KEY)
    if keys:
        with explain_invalid(*_find_pem_source(properties, "key")):
            return [*chain, _decrypt(keys[0], properties.get("ssl.key.password", ""))]
    if chain:
        log.warning("the client certificate is not used, because neither ssl.key.location nor ssl.keystore.key is set")
    return []


def _find_pem_source(properties: Mapping[str, str], kind: str) -> tuple[str, str | None]:
    """Return the property that provides the PEM of *kind*, and the path of its file unless it has the text itself."""
    names = (f"ssl.{kind}.pem", _KEYSTORE, f"ssl.{kind}.location")
    source = next((name for name in names if name in properties), names[0])
    return source, None if source.endswith(".pem") else properties[source]


def _read_pem(properties: Mapping[str, str], kind: str, label: str) -> list[Block]:
    source, location = _find_pem_source(properties, kind)
    if source not in properties:
        return []
    raw = properties[source].encode() if location is None else read_named_file(Path(location), source)
    with explain_invalid(source, location):
        blocks = [block for block in parse_pem(raw) if block.label.endswith(label)]
        if not blocks:
            raise ValueError(f"it has no {label.lower()} in PEM format")
    return blocks


def _decrypt(key: Block, password: str) -> Block:
    if key.label != f"ENCRYPTED {_KEY}":
        return key
    from tierd.kafka_client.key_stores import decrypt_pkcs8

    decrypted = decrypt_pkcs8(key.content, password)
    return key if decrypted is None else Block(_KEY, decrypted)


def _read_keystore(raw: bytes, properties: Mapping[str, str], anchors: Sequence[Block]) -> list[Block]:
    from tierd.kafka_client.key_stores import read_key_entries

    entries = read_key_entries(raw, properties.get("ssl.keystore.password"), properties.get("ssl.key.password"))
    if not entries:
        log.warning("%s has no private key, so no client certificate is used", printable(properties[_KEYSTORE]))
        return []
    entry = entries[0] if len(entries) == 1 else _choose_entry(entries, anchors)
    return [*(Block(CERTIFICATE, certificate) for certificate in entry.chain), Block(_KEY, entry.key)]


def _choose_entry(entries: Sequence[KeyEntry], anchors: Sequence[Block]) -> KeyEntry:
    """Java chooses by the CAs that the broker names in the handshake, but both libraries need the key before that."""
    from tierd.kafka_client.key_stores import load_certificate

    trusted = {read_names(block.content).subject for block in anchors if block.label == CERTIFICATE}

    def rank(entry: KeyEntry) -> tuple[bool, bool, bool]:
        certificate = load_certificate(entry.chain[0])
        is_unexpired = datetime.now(UTC) < certificate.not_valid_after_utc
        is_issued_by_ca = certificate.issuer != certificate.subject
        has_trusted_issuer = any(read_names(link).issuer in trusted for link in entry.chain)
        return is_unexpired, is_issued_by_ca, has_trusted_issuer

    chosen = max(entries, key=rank)
    subject = printable(load_certificate(chosen.chain[0]).subject.rfc4514_string())
    log.warning("the keystore has %d keys; using that of %s. To use another, keep only that one", len(entries), subject)
    return chosen


# --- Collects the certificates that a client trusts. Public functions raise UsageError.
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
    from tierd.kafka_client.key_stores import read_trusted_certificates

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
        from tierd.kafka_client.key_stores import is_authority, load_certificate

        certificates = [load_certificate(block.content) for block in anchors]
        if not any(map(is_authority, certificates)):
            raise UsageError(
                "the truststore has a server's own certificate but no CA, which librdkafka needs to verify it; add the "
                f"certificate of its issuer, {printable(certificates[0].issuer.rfc4514_string())}"
            )
