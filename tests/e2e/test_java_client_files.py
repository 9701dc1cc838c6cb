"""Files of Java's clients, and their renewal, against a real Kafka that requires client certificates."""

import asyncio
import shutil
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaException, TopicPartition

from kit.builders.client_files import continued
from kit.builders.java_stores import KEY_PASSWORD, STORE_PASSWORD, StoreFolder
from kit.clients import kafka_tools, traffic
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target, contents
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import watching
from tierd.base.errors import TierdError
from tierd.kafka_client.admin import create_admin
from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.client_properties import load_connection_properties, load_properties

pytestmark = [pytest.mark.kafka, pytest.mark.e2e]
APPLICATION = """
spring.kafka.bootstrap-servers=127.0.0.1:1
auto.register.schemas=false
specificAvroReader
group.id=application
enable.auto.commit=true
max.poll.interval.ms=10000
connections.max.idle.ms=-1
request.timeout.ms=1000000
linger.ms=100000
batch.size=0
acks=0
partitioner.class=com.example.Partitioner
ssl.client.auth=required
sasl.kerberos.service.name=kafka
"""
TLS12_SUITE = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"


def truststore(file, password=STORE_PASSWORD):
    return f"ssl.truststore.location={file}\n" + (f"ssl.truststore.password={password}\n" if password else "")


def keystore(file, key_password=None):
    text = f"ssl.keystore.location={file}\nssl.keystore.password={STORE_PASSWORD}\n"
    return text + (f"ssl.key.password={key_password}\n" if key_password else "")


@contextmanager
def running_broker(home, stores):
    """Its listeners use `broker.p12` and `root.pem` in the directory *stores*. One of them has only TLS 1.2."""
    plain, controller, *ports = free_ports(4)
    tls, tls12 = (f"127.0.0.1:{port}" for port in ports)
    listeners = f"PLAINTEXT://127.0.0.1:{plain},SSL://{tls},OLDER://{tls12}"
    settings = {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,OLDER:SSL",
        "listener.name.older.ssl.enabled.protocols": "TLSv1.2",
        "listener.name.older.ssl.cipher.suites": TLS12_SUITE,
        "ssl.keystore.location": stores / "broker.p12",
        "ssl.keystore.password": STORE_PASSWORD,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": stores / "root.pem",
        "ssl.client.auth": "required",
    }
    broker = kafka.Kafka(home, settings, kafka.FLAGS, plain, controller)
    try:
        yield SimpleNamespace(broker=broker.start(), tls=tls, tls12=tls12)
    finally:
        broker.kill()


def write_and_await_archive(source, daemons, number):
    """Add ten records and a group, and wait until the *daemons* have archived them."""
    address, group = source.broker.address, f"group-{number}"
    traffic.produce_confluent(address, "t", traffic.stream("t", 10 * number, 10 * number + 10, 100))
    with Target(address).consumer(group) as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 7)], asynchronous=False)

    def is_archived(daemon):
        daemon.run_command("copy", "--wait", "--roll", "--timeout", "120s")
        return group in daemon.run_command("groups").stdout

    until("the group is archived", lambda: all(map(is_archived, daemons)), timeout_s=120)
    assert {daemon.partition("t")["copied_to"] for daemon in daemons} == {10 * number + 10}


def test_daemons_follow_a_renewal_and_every_command_takes_their_file(tmp_path, capsys):
    kafka.jars()
    old, new = StoreFolder(tmp_path / "old"), StoreFolder(tmp_path / "new")
    old.export_key("keystore", "client", "-legacy")
    new.import_key("keystore", "client")
    for stores in (old, new):
        stores.export_key("broker.p12", "broker")
        stores.import_certificate("truststore", "intermediate")
    current, file = tmp_path / "..data", tmp_path / "client.properties"
    current.symlink_to("old")
    tls = truststore(current / "truststore", None) + keystore(current / "keystore", KEY_PASSWORD)
    file.write_text(
        f"security.protocol=SSL\nssl.cipher.suites=TLS_AES_256_GCM_SHA384,{TLS12_SUITE}\n{tls}{APPLICATION}"
    )
    login, url = ("--client-config", str(file)), f"file:{tmp_path}/bucket"
    with running_broker(tmp_path / "kafka", current) as source:
        Target(source.broker.address).create("t")
        mirror = MirrorDaemon(tmp_path / "mirror", url, extra=login, bootstrap=source.tls, has_listener=False)
        settings = (f"watch.bootstrap={source.tls}", f"watch.client.config={file}")
        try:
            with watching(source.broker, tmp_path / "watch", *settings, has_listener=False) as watch:
                daemons = (mirror.start(timeout_s=kafka.START_S), watch)
                write_and_await_archive(source, daemons, 0)
                (old / "keystore").write_bytes((new / "keystore").read_bytes()[:500])
                write_and_await_archive(source, daemons, 1)
                source.broker.stop()
                (tmp_path / "link").symlink_to("new")
                (tmp_path / "link").replace(current)
                source.broker.start()
                write_and_await_archive(source, daemons, 2)
        finally:
            mirror.kill()
        for log in (daemon.log.read_text() for daemon in daemons):
            assert "the JKS store is truncated" in log
            assert not [text for text in ("Traceback", "hunter2", "PRIVATE KEY") if text in log]

        cluster = ("--bootstrap", source.tls, *login)
        replay = ("replay", "t", "--remote", url, *cluster)
        unused = ("--mode", "mirror", "--data", tmp_path / "unused", "--remote", f"file:{tmp_path}/empty")
        (tmp_path / "empty").mkdir()
        for command in (
            ("verify", "--remote", url, "--source", source.tls, *login),
            ("init", *unused, *cluster, "--dir", tmp_path / "etc"),
            ("plan", "--config", tmp_path / "etc" / "tierd.toml"),
            ("doctor", *unused, *cluster),
            (*replay, "--to-topic", "batches", "--groups"),
            (*replay, "--to-topic", "librdkafka", "-X", "compression.type=none"),
        ):
            done = tierd(capsys, *command)
            assert done.code == 0, done
        assert "auto.register.schemas" in done.err
        target = Target(source.broker.address)
        assert contents(target.read("batches")) == contents(target.read("librdkafka")) == contents(target.read("t"))


def list_trust_variants(stores):
    """Yield the name of each case, its properties, and whether it should connect."""
    jks, pkcs12 = (stores.import_certificate(f"trust.{kind}", "root", kind) for kind in ("JKS", "PKCS12"))
    yield "JKS", truststore(jks), True
    yield "JKS without a password", truststore(jks, None), True
    yield "JKS declared as PKCS12", truststore(jks) + "ssl.truststore.type=PKCS12", True
    yield "JKS with a wrong password", truststore(jks, "wrong"), False
    yield "PKCS12", truststore(pkcs12), True
    yield "PKCS12 without its password", truststore(pkcs12, None), False
    yield "JCEKS", truststore(stores.import_certificate("jceks", "root", "JCEKS")) + "ssl.truststore.type=JCEKS", True
    yield "intermediate", truststore(stores.import_certificate("intermediate.jks", "intermediate")), True
    stores.issue("sibling", "root", is_ca=True)
    yield "another intermediate", truststore(stores.import_certificate("sibling.jks", "sibling")), False
    yield "inline", f"ssl.truststore.type=PEM\nssl.truststore.certificates={continued(stores / 'root.pem')}", True
    cacerts = Path(shutil.which("keytool")).resolve().parents[1] / "lib/security/cacerts"
    yield "cacerts alone", truststore(shutil.copyfile(cacerts, stores / "cacerts"), None), False
    yield "cacerts", truststore(stores.import_certificate("cacerts", "root", password="changeit"), None), True
    stores.keytool(
        "-J-Dkeystore.pkcs12.certProtectionAlgorithm=NONE -J-Dkeystore.pkcs12.macAlgorithm=NONE -importkeystore "
        "-srckeystore cacerts -srcstorepass changeit -destkeystore cacerts.p12 -deststorepass changeit"
    )
    yield "cacerts of Java 18", truststore(stores / "cacerts.p12", None), True
    yield "cacerts of Java 18 with a password", truststore(stores / "cacerts.p12", "changeit"), True


def list_key_variants(stores):
    jks = stores.import_key("key.jks", "client")
    yield "JKS key", keystore(jks, KEY_PASSWORD), True
    yield "JKS key without its password", keystore(jks), False
    yield "older PKCS12", keystore(stores.export_key("older.p12", "client", "-legacy")), True
    for name in ("a", "z"):
        stores.issue(name, None)
    for kind, password in (("JKS", KEY_PASSWORD), ("PKCS12", None)):
        for name in ("a", "client", "z"):
            several = stores.import_key(f"several.{kind}", name, kind)
        yield f"several keys in {kind}", keystore(several, password), True
    pem = f"ssl.keystore.type=PEM\nssl.key.password={KEY_PASSWORD}\n"
    for cipher in ("PBE-SHA1-3DES", "PBE-MD5-DES", "PBE-SHA1-RC2-40", "PBE-SHA1-RC4-128"):
        options = f"-v1 {cipher} -provider legacy -provider default -passout pass:{KEY_PASSWORD}"
        stores.run(f"openssl pkcs8 -topk8 -in client.key -out locked.key {options}")
        yield cipher, f"{pem}ssl.keystore.location={stores.join(cipher, 'locked.key', 'client.chain')}", True
    key, chain = continued(stores / "locked.key"), (stores / "client.chain").read_text().replace("\n", r"\n")
    yield "inline key", f"{pem}ssl.keystore.key={key}\nssl.keystore.certificate.chain={chain}", True
    (stores / "secrets").write_text(f"key={KEY_PASSWORD}")
    provider = "config.providers=f\nconfig.providers.f.class=org.apache.kafka.common.config.provider.FileConfigProvider"
    yield "config provider", keystore(jks, f"${{f:{stores / 'secrets'}:key}}") + provider, True


def list_variants(stores):
    trust = f"ssl.truststore.type=PEM\n{truststore(stores / 'root.pem', None)}"
    key = keystore(stores.export_key("key.p12", "client"))
    yield from ((name, key + text, connects) for name, text, connects in list_trust_variants(stores))
    yield from ((name, trust + text, connects) for name, text, connects in list_key_variants(stores))
    for name, text, connects in (
        ("application", APPLICATION.replace("request.timeout", "#"), True),
        ("unused login", "sasl.jaas.config=com.example.Login required;\nssl.cipher.suites=", True),
        ("protocols", "ssl.protocol=TLS\nssl.enabled.protocols=TLSv1.2,TLSv1.1,TLSv1\nssl.provider=SunJSSE", True),
        ("suite of TLS 1.3", "ssl.cipher.suites=TLS_AES_256_GCM_SHA384", True),
        ("TLS 1.2 listener", f"ssl.cipher.suites=TLS_RSA_WITH_AES_128_CBC_SHA, {TLS12_SUITE}", True),
        ("TLS 1.2 listener, other suite", "ssl.cipher.suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", False),
        ("TLS 1.2 listener, suite of TLS 1.3", "ssl.cipher.suites=TLS_AES_256_GCM_SHA384", False),
    ):
        yield name, trust + key + text, connects


def connect_like_a_mirror(file, address, _timeout_s):
    async def fetch():
        with closing(BatchClient(load_connection_properties(file, {"bootstrap.servers": address}))) as client:
            await client.fetch_metadata()

    asyncio.run(fetch())


def connect_like_a_replay(file, address, timeout_s):
    with closing(create_admin(load_properties(file, [], print) | {"bootstrap.servers": address}, timeout_s)) as admin:
        admin.fetch_metadata()


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:::tierd.kafka_client.key_stores")  # pytest resets the filter of that module
def test_both_clients_connect_exactly_if_java_does(tmp_path):
    stores, file, disagreements = StoreFolder(tmp_path / "stores"), tmp_path / "client.properties", []
    stores.export_key("broker.p12", "broker")
    with running_broker(tmp_path / "kafka", stores) as source, kafka_tools.running(source.tls, tmp_path) as java:
        for name, text, connects in list_variants(stores):
            file.write_text(f"security.protocol=SSL\n{text}")
            java.address = source.tls12 if name.startswith("TLS 1.2 listener") else source.tls
            result = java.run("TopicCommand", "--list", "--command-config", str(file))
            failures = {"Java": result.text[-500:] if result.status else None}
            for connect in (connect_like_a_mirror, connect_like_a_replay):
                try:
                    failures[connect.__name__] = connect(file, java.address, 30 if connects else 2)
                except (TierdError, KafkaException) as error:
                    failures[connect.__name__] = str(error)
            if {failure is None for failure in failures.values()} != {connects}:
                disagreements.append(f"{name}: {failures}")
    assert not disagreements, "\n".join(disagreements)
