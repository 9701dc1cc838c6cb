"""Which brokers both clients trust, and how they load changed or damaged stores."""

import socket
import ssl
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from kit.builders.java_stores import KEY_PASSWORD, STORE_PASSWORD, StoreFolder
from kit.servers import kafka
from tierd.base.errors import UsageError
from tierd.kafka_client.admin import create_admin
from tierd.kafka_client.tls import TlsConfig, load_broker_tls

WAIT_S = 60
TLS = {"security.protocol": "SSL"}


@pytest.fixture
def stores(tmp_path):
    return StoreFolder(tmp_path / "stores")


def accept_handshake(listener, context):
    listener.settimeout(WAIT_S)
    with listener.accept()[0] as plain, suppress(ssl.SSLError, ConnectionError):
        context.wrap_socket(plain, server_side=True).close()
        return True
    return False


def shake_hands(stores, server, properties):
    """Return whether tierd's client and librdkafka accept the certificate *server*."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    context.load_cert_chain(stores / f"{server}.chain", stores / f"{server}.key")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        host, port = listener.getsockname()
        accepted = pool.submit(accept_handshake, listener, context)
        with socket.create_connection((host, port)) as plain, suppress(ssl.SSLError):
            load_broker_tls(TLS | properties).current().wrap_socket(plain, server_hostname=host).close()
        by_own_client = accepted.result()
        with closing(create_admin(TLS | properties | {"bootstrap.servers": f"{host}:{port}"}, WAIT_S)) as admin:
            admin.open()
            return by_own_client, accept_handshake(listener, context)


@pytest.mark.parametrize(
    ("trusted", "server", "expected"),
    [
        ("root", "broker", True),
        ("intermediate", "broker", True),
        ("self-signed", "self-signed", True),
        ("sibling", "broker", False),
        ("sibling broker", "client", False),
        ("sibling broker", "issued-by-broker", False),
    ],
)
def test_both_clients_trust_the_same_certificates(stores, trusted, server, expected):
    stores.issue("sibling", "root", is_ca=True)
    stores.issue("self-signed", None)
    stores.issue("issued-by-broker", "broker")
    file = stores.join("trusted", *(f"{name}.pem" for name in trusted.split()))
    assert shake_hands(stores, server, {"ssl.truststore.location": str(file)}) == (expected, expected)


def test_certificate_of_the_broker_without_its_issuer_is_refused(stores):
    with pytest.raises(UsageError, match="add the certificate of its issuer, CN=intermediate"):
        TlsConfig({"ssl.truststore.location": str(stores / "broker.pem")})


@pytest.mark.parametrize(("variable", "name"), [("SSL_CERT_FILE", "root.pem"), ("SSL_CERT_DIR", "")])
def test_environment_applies_to_both_clients_unless_a_ca_is_set(stores, monkeypatch, variable, name):
    stores.run("openssl rehash .")
    stores.issue("other", None)
    monkeypatch.setenv(variable, str(stores / name))
    assert shake_hands(stores, "broker", {}) == (True, True)
    assert shake_hands(stores, "broker", {"ssl.ca.location": str(stores / "other.pem")}) == (False, False)


def test_renewal_takes_effect_once_key_and_certificate_are_complete(stores, caplog):
    files = {
        "ssl.ca.location": "root.pem",
        "ssl.certificate.location": "client.chain",
        "ssl.key.location": "client.key",
    }
    properties = TLS | {name: str(stores / file) for name, file in files.items()} | {"bootstrap.servers": ""}
    admin = create_admin(properties, WAIT_S)
    context, client = load_broker_tls(properties).current(), weakref.ref(admin.open())
    stores.issue("renewed", "intermediate")
    chain = (stores / "renewed.chain").read_bytes()
    for step in (
        (stores / "client.key").unlink,
        lambda: stores.join("client.key", "renewed.key"),
        lambda: (stores / "client.chain").write_bytes(b""),
        lambda: (stores / "client.chain").write_bytes(chain[:-100]),
    ):
        step()
        assert load_broker_tls(properties).current() is context
        assert admin.open() is client()
        create_admin(properties, WAIT_S).open()
    assert caplog.text.count("keeping the old ones") == 4
    (stores / "client.chain").write_bytes(chain)
    assert load_broker_tls(properties).current() is not context
    assert admin.open() is admin.open() is not client()
    assert client() is not None, "requests of other threads may be in flight"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_pem_may_come_from_windows_and_have_the_traditional_encryption(stores, encoding):
    stores.run(f"openssl ec -in client.key -out locked.key -aes128 -passout pass:{KEY_PASSWORD}")
    file = stores.join("all.pem", "locked.key", "client.chain")
    file.write_text(f"Bag Attributes\n{file.read_text()}", encoding, newline="\r\n")
    properties = {"ssl.truststore.location": str(file), "ssl.keystore.location": str(file)}
    assert shake_hands(stores, "broker", properties | {"ssl.key.password": KEY_PASSWORD}) == (True, True)


def test_cipher_suites_have_the_names_of_java(stores):
    names = {
        "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
        "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
        "ECDHE-RSA-AES256-SHA": "ECDHE-RSA-AES256-SHA",
    }
    context = TlsConfig({"ssl.ca.location": str(stores / "root.pem"), "ssl.cipher.suites": ", ".join(names)}).context
    assert [suite["name"] for suite in context.get_ciphers() if suite["protocol"] != "TLSv1.3"] == [*names.values()]


@pytest.mark.kafka
@pytest.mark.parametrize("kind", ["JKS", pytest.param("PKCS12", marks=pytest.mark.full)])
def test_damaged_keystore_is_refused(stores, kind):
    kafka.jars()
    file = stores.import_key("store", "client", kind)
    properties = {"ssl.ca.location": str(stores / "root.pem"), "ssl.keystore.location": str(file)}
    properties |= {"ssl.keystore.password": STORE_PASSWORD, "ssl.key.password": KEY_PASSWORD}
    TlsConfig(properties)
    raw = file.read_bytes()
    for position in range(0, len(raw), 11):
        for damaged in (raw[:position], raw[:position] + bytes([raw[position] ^ 0xFF]) + raw[position + 1 :]):
            file.write_bytes(damaged)
            with pytest.raises(UsageError, match=r"ssl\.keystore\.location: cannot use"):
                TlsConfig(properties)
