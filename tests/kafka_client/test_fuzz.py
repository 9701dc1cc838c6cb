"""Seeded fuzzing of the keystore, JAAS and properties parsers: any input gives values or their documented error."""

import logging
import random
from contextlib import contextmanager, suppress
from hashlib import sha1

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

from kit.builders import crafted_stores as crafted
from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import MSK, SECRET, java_oidc, java_password
from kit.builders.properties_spellings import PropertiesSpeller
from kit.checkers.file_formats import mutations
from tierd.base.errors import UsageError
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_report
from tierd.kafka_client import key_stores
from tierd.kafka_client.client_properties import load_connection_properties, normalize_properties
from tierd.kafka_client.java_login import JaasEntry, format_jaas, parse_jaas
from tierd.kafka_client.pem import Block, format_pem
from tierd.kafka_client.tls import TlsConfig

every_scale = pytest.mark.parametrize("scale", [1, pytest.param(300, marks=pytest.mark.full)])


@contextmanager
def naming(raw):
    try:
        yield
    except BaseException as error:
        error.add_note(f"input: {raw!r}")
        raise


def mutate_each(generate, count):
    """Yield a mutation of each of *count* generated texts."""
    for seed in range(count):
        yield from mutations(generate().encode(), 1, seed)


@pytest.fixture
def speller(tmp_path):
    return PropertiesSpeller(1, tmp_path)


@contextmanager
def exporting(speller):
    """Set the variables of the files that were generated since the last call."""
    with pytest.MonkeyPatch.context() as patch:
        while speller.environment:
            patch.setenv(*speller.environment.popitem())
        yield


@every_scale
def test_jaas(speller, scale):
    for raw in mutate_each(speller.generate_jaas, 1000 * scale):
        with naming(raw), suppress(UsageError):
            values = parse_jaas(raw.decode("latin-1")).options.values()
            entry = JaasEntry("M", {f"a{number}": value for number, value in enumerate(values)})
            assert parse_jaas(format_jaas(entry)) == entry


@every_scale
def test_server_properties(speller, tmp_path, scale):
    file = tmp_path / "server.properties"
    options = CommandLineOptions(mode="watch", remote="file:/archive", kafka_config=file)
    for raw in mutate_each(speller.generate_broker_file, 100 * scale):
        file.write_bytes(raw)
        with naming(raw), exporting(speller):
            load_report(options)


@every_scale
def test_client_properties(speller, tmp_path, caplog, scale):
    """A message never shows the secret, wherever a mutation has moved it."""
    caplog.set_level(logging.INFO)
    rng, file = random.Random(scale), tmp_path / "client.properties"
    logins = (java_password("PLAIN", "a", SECRET), java_oidc("https://a", "ca"), MSK.format(options="awsRoleArn=a"))
    for raw in mutate_each(lambda: rng.choice((speller.generate_client_file(), *logins)), 300 * scale):
        file.write_bytes(raw)
        caplog.clear()
        with naming(raw), exporting(speller):
            assert SECRET not in describe_refusal(file) + caplog.text


def describe_refusal(file):
    try:
        properties = normalize_properties(load_connection_properties(file, {}))
    except UsageError as error:
        return str(error)
    assert normalize_properties(properties) == properties
    return ""


def encode_jks(key, certificate):
    """Return a store with a key and a trusted certificate. Only a check of its password would notice the digest."""
    password, salt = SECRET.encode("utf-16-be"), bytes(20)
    digest, mask = salt, b""
    while len(mask) < len(key):
        digest = sha1(password + digest).digest()
        mask += digest
    masked = bytes(left ^ right for left, right in zip(key, mask, strict=False))
    algorithm = crafted.sequence(crafted.identifier("2b060104012a02110101"))
    protected = crafted.sequence(algorithm, crafted.encode(4, salt, masked, sha1(password + key).digest()))
    alias_and_time = b"\0\1a" + bytes(8)
    stored = b"\0\5X.509" + len(certificate).to_bytes(4) + certificate
    key_entry = b"\0\0\0\1" + alias_and_time + len(protected).to_bytes(4) + protected + b"\0\0\0\1" + stored
    return b"\xfe\xed\xfe\xed\0\0\0\2\0\0\0\2" + key_entry + b"\0\0\0\2" + alias_and_time + stored + bytes(20)


def mutate_stores(authority, kind, count):
    issued = authority.sign("client")
    key = serialization.load_pem_private_key(issued.key.read_bytes(), None)
    certificate = x509.load_pem_x509_certificate(issued.certificate.read_bytes())
    ca = x509.load_pem_x509_certificate(authority.file.read_bytes())
    encryption = PrivateFormat.PKCS12.encryption_builder().kdf_rounds(2).build(SECRET.encode())
    encrypted = pkcs12.serialize_key_and_certificates(b"a", key, certificate, [ca], encryption)
    plain = pkcs12.serialize_key_and_certificates(b"a", key, certificate, [ca], NoEncryption())
    locked = key.private_bytes(
        Encoding.DER, PrivateFormat.PKCS8, serialization.BestAvailableEncryption(SECRET.encode())
    )
    if kind == "PKCS8":
        keys = (format_pem([Block("ENCRYPTED PRIVATE KEY", raw)]) for raw in mutations(locked, count))
        return (issued.certificate.read_bytes() + pem for pem in keys)
    originals = {
        "JKS": encode_jks(
            key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()), ca.public_bytes(Encoding.DER)
        ),
        "PKCS12": encrypted,
        "PKCS12 in BER": crafted.convert_to_ber(encrypted),
        "PKCS12 without a MAC": crafted.remove_mac(plain),
        "PEM": issued.certificate.read_bytes() + format_pem([Block("ENCRYPTED PRIVATE KEY", locked)]),
    }
    return mutations(originals[kind], count)


@every_scale
@pytest.mark.parametrize("kind", ["JKS", "PKCS12", "PKCS12 in BER", "PKCS12 without a MAC", "PEM", "PKCS8"])
@pytest.mark.filterwarnings("ignore:::tierd.kafka_client.key_stores")  # pytest resets the filter of that module
def test_stores(tmp_path, monkeypatch, kind, scale):
    monkeypatch.setattr(key_stores, "MAX_ITERATIONS", 100_000)  # a mutation below the real limit takes seconds
    authority, file = CertificateAuthority(tmp_path), tmp_path / "store"
    common = {"ssl.key.password": SECRET}
    if kind != "JKS":
        common |= {"ssl.keystore.password": SECRET, "ssl.truststore.password": SECRET}
    keystore = common | {"ssl.keystore.location": str(file), "ssl.ca.location": str(authority.file)}
    truststore = common | {"ssl.truststore.location": str(file)}
    for raw in mutate_stores(authority, kind, 50 * scale):
        file.write_bytes(raw)
        for properties in (keystore, truststore):
            with naming(raw), suppress(UsageError):
                TlsConfig(properties)


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        (b"-----BEGIN A-----Proc-Type: 4,ENCRYPTED DEK-Info: ", b"a"),
        (b"", b"\x30\x80"),
        (b"\x30\x83\x06\x1a\x80", b"\5\0"),
    ],
    ids=["PEM header", "nesting", "values"],
)
def test_repetitive_store_is_refused(tmp_path, start, repeated):
    """Quadratic time would exceed the test's timeout."""
    (tmp_path / "store").write_bytes(start + repeated * (400_000 // len(repeated)))
    with pytest.raises(UsageError, match=r"ssl\.truststore\.location: cannot use"):
        TlsConfig({"ssl.truststore.location": str(tmp_path / "store")})
