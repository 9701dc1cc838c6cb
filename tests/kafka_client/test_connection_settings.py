"""What mirror mode makes of client properties, and how it obtains tokens."""

import json
import socket
import ssl
import threading
import time
from contextlib import closing
from datetime import datetime
from urllib.parse import parse_qs

import botocore.auth
import pytest
from aws_msk_iam_sasl_signer import MSKAuthTokenProvider
from botocore.credentials import CredentialProvider, Credentials
from confluent_kafka import KafkaException

from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import MSK, SECRET, java_oidc, java_password, use_aws_profile, write_pkcs12
from kit.fakes import aws_credentials, msk_broker
from kit.fakes.scripted_http import scripted_server
from kit.harnesses.daemon_ops import until
from tierd.base.errors import UsageError
from tierd.kafka_client import tokens as token_cache
from tierd.kafka_client.admin import create_admin
from tierd.kafka_client.client_properties import load_connection_properties, load_properties, normalize_properties
from tierd.kafka_client.connection_settings import connection_settings, find_librdkafka_property
from tierd.kafka_client.tokens import IamSigner, Token, TokenCache, TokenUnavailable

TLS = "security.protocol=SSL\n"


@pytest.fixture
def load(tmp_path):
    def load(text, servers="127.0.0.1:1"):
        (tmp_path / "client.properties").write_text(text)
        return load_connection_properties(tmp_path / "client.properties", {"bootstrap.servers": servers})

    return load


def obtain_token(properties):
    settings = connection_settings(properties)
    settings.prepare()
    return settings.login.tokens.get().value


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("security.protocol=SASL_SSL\nsasl.kerberos.service.name=kafka", "GSSAPI"),
        ("security.protocol=TLS", "must be one of"),
        ("security.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nsasl.password=hunter2", "requires sasl.username"),
        ("sasl.mechanism=PLAIN\nsasl.username=a\nsasl.password=hunter2", "security.protocol is missing"),
        ("security.protocol=SASL_SSL\nsasl.mechanism=OAUTHBEARER", "token.endpoint.url"),
        ("sasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.grant.type=jwt-bearer", "grant.type is not supported"),
        (TLS + "ssl.sigalgs.list=RSA+SHA256", "ssl.sigalgs.list is not supported"),
        (TLS + "ssl.cipher.suites=NONE", "ssl.cipher.suites"),
        (TLS + "ssl.ca.location={folder}/absent", "No such file"),
        (TLS + "ssl.ca.pem=hunter2", "no certificate"),
        (TLS + "ssl.certificate.location={folder}/a.pem\nssl.key.location={folder}/a.key", "ssl.key.password"),
        (TLS + "ssl.keystore.location={folder}/ca.p12\nssl.keystore.password=hunter2x", "password is wrong"),
        (TLS + "ssl.keystore.location={folder}/ca.pem", "no private key"),
        ('sasl.jaas.config=PlainLoginModule required username="a" password="hunter2', "lacks its closing quote"),
        ("security.protocol=", "must be one of"),
        (MSK.format(options='awsRoleSecretAccessKey="hunter2"'), "supports only awsProfileName"),
        (MSK.format(options="").replace("SASL_SSL", "SASL_PLAINTEXT"), "requires security.protocol=SASL_SSL"),
        (java_oidc("file:/token", "ca.pem"), "http(s) URL"),
    ],
)
def test_what_cannot_be_honored_is_refused(load, tmp_path, text, expected):
    authority = CertificateAuthority(tmp_path)
    authority.sign("a", password=SECRET)
    write_pkcs12(tmp_path / "ca.p12", authority.file)
    with pytest.raises(UsageError) as refusal:
        connection_settings(load(text.format(folder=tmp_path)))
    assert expected in str(refusal.value)
    assert SECRET not in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", (True, ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_2)),
        ("ssl.endpoint.identification.algorithm=", (False, ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_2)),
        ("enable.ssl.certificate.verification=false", (False, ssl.CERT_NONE, ssl.TLSVersion.TLSv1_2)),
        ("ssl.enabled.protocols=TLSv1.3", (True, ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_3)),
    ],
)
def test_verification_is_on_unless_it_is_turned_off(load, text, expected):
    context = connection_settings(load(TLS + text)).tls.current()
    assert (context.check_hostname, context.verify_mode, context.minimum_version) == expected


def test_settings_win_over_the_file_and_keep_librdkafka_tuning(tmp_path):
    (tmp_path / "file").write_text(java_password("SCRAM-SHA-256", "a=b,c", "old") + "client.rack=a\nfetch.min.bytes=9")
    table = {"bootstrap.servers": "k:1", "sasl.password": "new", "socket.timeout.ms": "9"}
    properties = load_connection_properties(tmp_path / "file", table)
    assert normalize_properties(properties).items() >= table.items()
    assert "fetch.min.bytes" not in properties
    settings = connection_settings(properties)
    login = settings.login.user, settings.login.password
    assert (login, settings.rack) == (("a=b,c", "new"), "a")


def test_translation_is_idempotent_and_keeps_extensions(load, tmp_path):
    oidc = load(java_oidc("https://127.0.0.1:1", CertificateAuthority(tmp_path).file))
    for given in (oidc, load(MSK.format(options=r'awsProfileName="a \\"b\\""'))):
        assert normalize_properties(normalize_properties(given)) == normalize_properties(given)
    assert normalize_properties(oidc)["sasl.oauthbearer.extensions"] == "logicalCluster=lkc-1,identityPoolId=pool-1"
    tokens = connection_settings(oidc).login.tokens
    assert tokens.extensions == {"logicalCluster": "lkc-1", "identityPoolId": "pool-1"}


@pytest.mark.parametrize(
    ("host", "region"),
    [
        ("b-1.prod.abc123.c2.kafka.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("boot-abc123.c1.kafka-serverless.ap-southeast-2.amazonaws.com", "ap-southeast-2"),
        ("b-1.prod.abc123.c2.kafka.cn-north-1.amazonaws.com.cn", "cn-north-1"),
        ("kafka.example.com", "eu-west-1"),
    ],
)
def test_iam_token_equals_that_of_the_aws_signer(load, monkeypatch, tmp_path, host, region):
    class Fixed(CredentialProvider):
        def load(self):
            return Credentials("KEY", "secret-KEY", "a+b/c=")

    use_aws_profile(monkeypatch, tmp_path, "KEY", "secret-KEY\naws_session_token=a+b/c=")
    monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda: datetime.fromisoformat("2030-01-02T03:04:05"))
    ours = obtain_token(load(MSK.format(options="awsProfileName=msk"), f"{host}:9098"))
    theirs, _ = MSKAuthTokenProvider.generate_auth_token_from_credentials_provider(region, Fixed())
    (*url, query), (*expected_url, expected) = msk_broker.parse(ours), msk_broker.parse(theirs)
    assert (url, query) == (expected_url, expected | {"User-Agent": "tierd"})
    assert "=" not in ours


def test_msk_decides_whether_expired_credentials_are_valid(load, monkeypatch, tmp_path):
    use_aws_profile(monkeypatch, tmp_path, "KEY")
    signer = IamSigner(normalize_properties(load(MSK.format(options="awsProfileName=msk"))))
    with aws_credentials.running() as source:
        (tmp_path / "token").write_text(source.token)
        profile = f"role_arn=arn:aws:iam::123456789012:role/r\nweb_identity_token_file={tmp_path / 'token'}"
        (tmp_path / "role").write_text(f"[profile msk]\n{profile}\n")
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "role"))
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", source.url)
        source.ttl_s = -60
        assert msk_broker.verify(signer.sign().value)[0] == "KEY0"
        source.unavailable = True
        for _ in range(2):
            token = signer.sign()
            assert msk_broker.verify(token.value)[0] == "KEY0"
            assert token.expires_at_s <= time.time() + 60, "the source is queried again soon"
        source.unavailable, source.ttl_s = False, 3600
        assert msk_broker.verify(signer.sign().value)[0] == "KEY1"


def test_iam_login_assumes_the_role(load, monkeypatch, tmp_path):
    def assume(exchange):
        exchange.read_body()
        keys = "<AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>secret-ROLE</SecretAccessKey>"
        keys += "<SessionToken>s</SessionToken><Expiration>2099-01-01T00:00:00Z</Expiration>"
        result = f"<AssumeRoleResult><Credentials>{keys}</Credentials></AssumeRoleResult>"
        exchange.respond(200, f"<AssumeRoleResponse>{result}</AssumeRoleResponse>".encode())

    use_aws_profile(monkeypatch, tmp_path, "KEY")
    role = "arn:aws:iam::123456789012:role/mirror"
    options = f'awsProfileName=msk awsRoleArn="{role}" awsRoleExternalId="id" awsStsRegion="us-east-2"'
    with scripted_server() as sts:
        sts.default = assume
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", sts.endpoint)
        assert msk_broker.verify(obtain_token(load(MSK.format(options=options))))[0] == "ROLE"
    (request,) = sts.exchanges
    expected = {"RoleArn": [role], "RoleSessionName": ["tierd"], "ExternalId": ["id"]}
    assert parse_qs(request.body.decode()).items() >= expected.items()
    assert "/us-east-2/sts/" in request.headers["authorization"]


@pytest.mark.parametrize(
    "document",
    [[], {"access_token": SECRET}, {"access_token": 1, "expires_in": 9}, {"access_token": SECRET, "expires_in": 0}],
)
def test_unusable_response_of_the_token_endpoint_is_not_quoted(load, tmp_path, document):
    with scripted_server() as issuer:
        issuer.default = lambda exchange: (exchange.read_body(), exchange.respond(200, json.dumps(document).encode()))
        with pytest.raises(TokenUnavailable, match=r"not an access token|has expired") as failure:
            obtain_token(load(java_oidc(issuer.endpoint, CertificateAuthority(tmp_path).file)))
    assert SECRET not in str(failure.value)


def test_client_without_brokers_requests_no_token(load, tmp_path):
    with scripted_server() as issuer:
        properties = load(java_oidc(issuer.endpoint, CertificateAuthority(tmp_path).file), "")
        with closing(create_admin(properties, 1)) as admin:
            until("librdkafka has tried", lambda: admin.open().poll(0) and admin.connection_error is not None)
        assert not issuer.connections


def test_admin_client_reports_a_token_endpoint_that_hangs(load, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as issuer:
        endpoint = f"http://127.0.0.1:{issuer.getsockname()[1]}/"
        admin = create_admin(load(java_oidc(endpoint, CertificateAuthority(tmp_path).file)), 0.01)
        with pytest.raises(KafkaException, match="the token service has not responded"):
            admin.open()


def test_token_stays_available_while_its_renewal_hangs_or_fails(monkeypatch):
    monkeypatch.setattr(token_cache, "_MAX_DELAY_S", 0.01)
    steps, is_renewing, may_fail = iter(["first", "hang"]), threading.Event(), threading.Event()
    may_succeed = threading.Event()

    def fetch():
        if (step := next(steps, "second")) == "hang":
            is_renewing.set()
            may_fail.wait()
            raise TokenUnavailable("down")
        if step == "second":
            may_succeed.wait()
        return Token(step, time.time() + 3600)

    cache = TokenCache(fetch)
    assert cache.get(60).value == "first"
    assert is_renewing.wait(60)
    assert cache.get().value == "first"
    may_fail.set()
    until("the renewal has failed", lambda: cache.failure == "down")
    assert cache.get().value == "first"
    may_succeed.set()
    until("the token is renewed", lambda: cache.get().value == "second")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("linger.ms=100\nbatch.size=65536\ntransaction.timeout.ms=9000\nsocket.keepalive.enable=true", None),
        (java_password("PLAIN", "key", SECRET) + "\nclient.dns.lookup=use_all_dns_ips\nsession.timeout.ms=45000", None),
        (MSK.format(options=""), None),
        ("compression.type=none", "compression.type"),
        ("compression.codec=zstd", "compression.codec"),
        ("security.protocol=SASL_SSL\nsasl.mechanism=GSSAPI", "sasl.mechanism"),
        (f"{TLS}ssl.curves.list=X25519", "ssl.curves.list"),
    ],
)
def test_only_properties_that_change_the_result_need_librdkafka(tmp_path, text, expected):
    (file := tmp_path / "client.properties").write_text(text)
    properties = load_properties(file, [], lambda _: None) | {"bootstrap.servers": "127.0.0.1:1"}
    assert find_librdkafka_property(properties) == expected
