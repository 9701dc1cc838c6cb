"""Loads the certificate and key that a client presents, from a keystore or from PEM."""

import logging
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.text import printable
from tierd.kafka_client.der import read_names
from tierd.kafka_client.pem import CERTIFICATE, Block, parse_pem
from tierd.kafka_client.properties_file import explain_invalid, read_named_file

if TYPE_CHECKING:
    from tierd.kafka_client.key_stores import KeyEntry

log = logging.getLogger(__name__)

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
    from tierd.kafka_client.key_stores import decrypt_pkcs8  # slow to import

    decrypted = decrypt_pkcs8(key.content, password)
    return key if decrypted is None else Block(_KEY, decrypted)


def _read_keystore(raw: bytes, properties: Mapping[str, str], anchors: Sequence[Block]) -> list[Block]:
    from tierd.kafka_client.key_stores import read_key_entries  # slow to import

    entries = read_key_entries(raw, properties.get("ssl.keystore.password"), properties.get("ssl.key.password"))
    if not entries:
        log.warning("%s has no private key, so no client certificate is used", printable(properties[_KEYSTORE]))
        return []
    entry = entries[0] if len(entries) == 1 else _choose_entry(entries, anchors)
    return [*(Block(CERTIFICATE, certificate) for certificate in entry.chain), Block(_KEY, entry.key)]


def _choose_entry(entries: Sequence[KeyEntry], anchors: Sequence[Block]) -> KeyEntry:
    """Java chooses by the CAs that the broker names in the handshake, but both libraries need the key before that."""
    from tierd.kafka_client.key_stores import load_certificate  # slow to import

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
