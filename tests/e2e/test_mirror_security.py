"""Mirrors of a real Kafka that requires TLS, logins, short sessions and ACLs."""

import asyncio
import json
import ssl
import time
from contextlib import closing, contextmanager
from types import SimpleNamespace

import jwt
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AclBinding, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from cryptography.hazmat.primitives.asymmetric import rsa

from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import SECRET, java_oidc, java_password, token_endpoint, write_pkcs12
from kit.clients import traffic
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import Target
from kit.ports import free_ports
from kit.servers import kafka
from kit.servers.daemon import ANONYMOUS
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.kafka_client.cluster_connections import LoginProbe
from tierd.kafka_client.cluster_requests import ClusterRequests
from tierd.kafka_client.producer import ProducerClient
from tierd.kafka_client.source_cluster import AuthenticationFailed

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.full]
SESSION_S = 8
_PACKAGE = "org.apache.kafka.common.security"


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    authority, key = CertificateAuthority(folder), rsa.generate_private_key(65537, 2048)
    server, jwks = authority.sign("server"), folder / "jwks.json"
    jwks.write_text(json.dumps({"keys": [jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), True) | {"kid": "k"}]}))
    plain, controller, mutual, sasl = free_ports(4)
    listeners = f"PLAINTEXT://127.0.0.1:{plain},SSL://127.0.0.1:{mutual},SASL_SSL://127.0.0.1:{sasl}"
    prefix = "listener.name.sasl_ssl"
    settings = {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{controller}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
        "ssl.keystore.type": "PKCS12",
        "ssl.keystore.location": write_pkcs12(folder / "server.p12", server.certificate, server.key),
        "ssl.keystore.password": SECRET,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": authority.file,
        "listener.name.ssl.ssl.client.auth": "required",
        "ssl.principal.mapping.rules": "RULE:^CN=(.*?),.*$/$1/",
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
        f"{prefix}.plain.sasl.jaas.config": f'{_PACKAGE}.plain.PlainLoginModule required user_mirror="{SECRET}";',
        f"{prefix}.scram-sha-256.sasl.jaas.config": f"{_PACKAGE}.scram.ScramLoginModule required;",
        f"{prefix}.scram-sha-512.sasl.jaas.config": f"{_PACKAGE}.scram.ScramLoginModule required;",
        f"{prefix}.oauthbearer.sasl.jaas.config": f"{_PACKAGE}.oauthbearer.OAuthBearerLoginModule required;",
        f"{prefix}.oauthbearer.sasl.server.callback.handler.class": (
            f"{_PACKAGE}.oauthbearer.OAuthBearerValidatorCallbackHandler"
        ),
        "sasl.oauthbearer.jwks.endpoint.url": f"file:{jwks}",
        "sasl.oauthbearer.expected.audience": "kafka",
        "sasl.oauthbearer.expected.issuer": "issuer",
        "connections.max.reauth.ms": 1000 * SESSION_S,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    flags = (*kafka.FLAGS, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file:{jwks}")
    flags += ("-Dorg.slf4j.simpleLogger.log.kafka.authorizer.logger=info",)
    broker = kafka.Kafka(folder / "kafka", settings, flags, plain, controller)

    def issue_token():
        now = int(time.time())
        claims = {"sub": "mirror", "aud": "kafka", "iss": "issuer", "iat": now, "exp": now + 2 * SESSION_S}
        return jwt.encode(claims, jwt.Key.load(key, "RS256"), "RS256", {"kid": "k"})

    try:
        client = Target(broker.start().address)
        for user, bits in (("mirror", 256), ("mirror", 512), ("limited", 512)):
            scram = ScramCredentialInfo(ScramMechanism[f"SCRAM_SHA_{bits}"], 4096)
            change = UserScramCredentialUpsertion(user, scram, SECRET.encode())
            client.admin.alter_user_scram_credentials([change])[user].result()
        with token_endpoint(authority, issue_token) as issuer:
            yield SimpleNamespace(
                broker=broker, client=client, authority=authority, issuer=issuer, mutual=mutual, sasl=sasl
            )
    finally:
        broker.kill()


def allow(source, user, kind, name, *operations):
    rules = [AclBinding(kind, name, "LITERAL", f"User:{user}", "*", item, "ALLOW") for item in operations]
    for response in source.client.admin.create_acls(rules).values():
        response.result()


def produce(source, topic, start, stop):
    traffic.produce_confluent(source.broker.address, topic, traffic.stream(topic, start, stop, 100))


@contextmanager
def mirroring(source, folder, port, properties):
    folder.mkdir()
    (folder / "client.properties").write_text(f"ssl.truststore.location={source.authority.file}\n{properties}")
    extra = ("--client-config", str(folder / "client.properties"), ANONYMOUS)
    mirror = MirrorDaemon(folder / "data", f"file:{folder}/bucket", extra=extra, bootstrap=f"127.0.0.1:{port}")
    try:
        yield mirror.start(timeout_s=kafka.START_S)
    finally:
        mirror.kill()
    assert SECRET not in mirror.log.read_text()


def await_records(mirror, topic, count):
    client = Target(mirror.address)
    until("the topic is mirrored", lambda: topic in client.topics())
    until("the records are mirrored", lambda: len(client.read(topic).get(0, ())) == count)


@pytest.mark.parametrize("login", ["certificate", "scram", "oauth"])
def test_mirror_outlives_its_sessions_and_needs_only_the_documented_acls(source, tmp_path, login):
    topic = f"orders-{login}"
    allow(source, "mirror", "TOPIC", topic, "READ", "DESCRIBE_CONFIGS")
    allow(source, "mirror", "GROUP", "*", "DESCRIBE")
    allow(source, "mirror", "BROKER", "kafka-cluster", "DESCRIBE", "DESCRIBE_CONFIGS")
    allow(source, "mirror", "TOPIC", "__consumer_offsets", "READ")
    source.client.create(topic)
    produce(source, topic, 0, 10)
    issued = source.authority.sign("mirror")
    keystore = write_pkcs12(tmp_path / "mirror.p12", issued.certificate, issued.key)
    properties = {
        "certificate": f"security.protocol=SSL\nssl.keystore.location={keystore}\nssl.keystore.password={SECRET}",
        "scram": java_password("SCRAM-SHA-512", "mirror", SECRET),
        "oauth": java_oidc(source.issuer.endpoint, source.authority.file),
    }
    port = source.mutual if login == "certificate" else source.sasl
    with mirroring(source, tmp_path / "m", port, properties[login]) as mirror:
        await_records(mirror, topic, 10)
        if port == source.sasl:
            expiry_s = time.time() + 2 * SESSION_S
            until("the first token and two sessions have expired", lambda: time.time() > expiry_s)
        produce(source, topic, 10, 20)
        with source.client.consumer(f"billing-{login}") as consumer:
            consumer.commit(offsets=[TopicPartition(topic, 0, 7)], asynchronous=False)
        mirror.run_command("copy", "--wait", "--roll")
        status = mirror.status()
        assert (mirror.partition(topic)["copied_to"], status["bucket"]["notes"], status["problems"]) == (20, [], [])
        assert f"billing-{login}" in mirror.run_command("groups").stdout
    assert f"broker 127.0.0.1:{port}" not in mirror.log.read_text(), "a request has failed"
    assert "User:mirror is Denied" not in source.broker.log.read_text()


def password_login(source, mechanism, password=SECRET):
    return {
        "bootstrap.servers": f"127.0.0.1:{source.sasl}",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(source.authority.file),
        "sasl.mechanism": mechanism,
        "sasl.username": "mirror",
        "sasl.password": password,
    }


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_only_the_right_password_logs_in(source, mechanism):
    assert not ClusterRequests(password_login(source, mechanism), 60).list_groups().failures
    with pytest.raises(AuthenticationFailed, match=f"refused the {mechanism} login"):
        ClusterRequests(password_login(source, mechanism, "wrong"), 60).list_groups()


def test_no_pipelined_request_fails_when_a_session_ends(source):
    async def query_until(client, stop_s):
        while time.monotonic() < stop_s:
            await client.fetch_metadata([])

    async def run():
        with closing(ProducerClient(password_login(source, "SCRAM-SHA-256"))) as client:
            await asyncio.gather(*(query_until(client, time.monotonic() + 1.5 * SESSION_S) for _ in range(5)))

    asyncio.run(run())


def test_missing_acls_are_reported_and_take_effect_when_granted(source, tmp_path):
    granted = {"hidden": (), "unreadable": ("DESCRIBE", "DESCRIBE_CONFIGS"), "no-settings": ("READ",)}
    for topic, operations in granted.items():
        source.client.create(topic)
        produce(source, topic, 0, 3)
        if operations:
            allow(source, "limited", "TOPIC", topic, *operations)
    with mirroring(source, tmp_path / "m", source.sasl, java_password("SCRAM-SHA-512", "limited", SECRET)) as mirror:
        await_records(mirror, "no-settings", 3)
        expected = ("unreadable-0: not fetched", "DescribeConfigs permission on topic no-settings", "on the cluster")
        until("status names what is denied", lambda: all(text in str(mirror.status()) for text in expected))
        assert "grant Read" in mirror.run_command("copy", "--wait", "--roll", "--timeout", "5s", expect=1).stderr
        assert "hidden" not in Target(mirror.address).topics()
        for topic in ("hidden", "unreadable"):
            allow(source, "limited", "TOPIC", topic, "READ")
            await_records(mirror, topic, 3)


@pytest.mark.parametrize("protocols", ["TLSv1.2", "TLSv1.3"])
@pytest.mark.parametrize("certificate", ["valid", "expired", "untrusted", "absent"])
def test_login_probe_recognizes_a_refused_client_certificate(source, tmp_path, certificate, protocols):
    authority = CertificateAuthority(tmp_path) if certificate == "untrusted" else source.authority
    issued = authority.sign("probe", days=-1 if certificate == "expired" else 2)
    properties = {
        "bootstrap.servers": f"127.0.0.1:{source.mutual}",
        "security.protocol": "SSL",
        "ssl.ca.location": str(source.authority.file),
    }
    if certificate != "absent":
        properties |= {"ssl.certificate.location": str(issued.certificate), "ssl.key.location": str(issued.key)}
    probe = LoginProbe(properties)
    probe._client._settings.tls.current().maximum_version = ssl.TLSVersion[protocols.replace(".", "_")]
    for _ in range(10):
        failure = asyncio.run(probe.attempt())
        assert failure is None if certificate == "valid" else isinstance(failure, AuthenticationFailed), failure


@pytest.mark.timeout(400)
def test_certificate_that_expires_under_open_connections_is_reported(source, tmp_path):
    def list_login_problems():
        return [problem["detail"] for problem in mirror.status()["problems"] if problem["kind"] == "login"]

    issued = source.authority.sign("mirror", file="expiring", days=25 / 86_400)
    keystore = write_pkcs12(tmp_path / "mirror.p12", issued.certificate, issued.key)
    properties = f"security.protocol=SSL\nssl.keystore.location={keystore}\nssl.keystore.password={SECRET}"
    with mirroring(source, tmp_path / "mirror", source.mutual, properties) as mirror:
        assert not list_login_problems()
        until("the login is a problem", lambda: bool(list_login_problems()), timeout_s=200)
        assert "has not expired" in list_login_problems()[0]
        renewed = source.authority.sign("mirror", file="renewed")
        write_pkcs12(tmp_path / "mirror.p12", renewed.certificate, renewed.key)
        until("the problem has ended", lambda: not list_login_problems())
