"""One properties file configures both client libraries, for every kind of login."""

import asyncio
from contextlib import closing

import pytest

from kit.builders import client_files
from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import MSK, MSK_OAUTHBEARER, SECRET, continued, java_oidc, java_password, write_pkcs12
from kit.fakes import msk_broker
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.replay import SourceTopic, Target, contents
from kit.servers import secured_daemon
from kit.servers.secured_daemon import PASSWORD, USER
from tierd.base.clock import SystemClock
from tierd.kafka_client import tokens
from tierd.kafka_client.admin import ClusterUnavailable, create_admin
from tierd.kafka_client.batch_client import BatchClient
from tierd.kafka_client.client_properties import load_connection_properties
from tierd.kafka_client.group_offset_client import GroupOffsetClient
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.watch.cluster.cluster_client import ClusterClient

pytestmark = pytest.mark.e2e
WAIT_S = 60
PROFILE = 'awsProfileName="msk"'


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    root = tmp_path_factory.mktemp("secured")
    with secured_daemon.running(root, "connections.max.reauth.ms = 2000", program=msk_broker.PROGRAM) as running:
        yield running


@pytest.fixture(scope="module")
def files(secured):
    """The listener and the properties of each case."""
    folder, ca, alice = secured.folder, secured.authority.file, secured.client_certificate
    locked = secured.authority.sign("locked", password=SECRET)
    other = CertificateAuthority(folder / "other", "other authority")
    untrusted = other.sign("untrusted")
    trust, tls = f"ssl.ca.location={ca}\n", "security.protocol=SSL\n"
    with client_files.token_endpoint(secured.authority, secured.token) as issuer:
        yield {
            "consumer's file": (
                "TLS",
                f"{tls}ssl.truststore.type=PEM\nssl.truststore.certificates={continued(ca)}\ngroup.id=g\n"
                "bootstrap.servers=127.0.0.1:1\nvalue.deserializer=a.B\napplication.id=a\nssl.enabled.protocols=TLSv1.3",
            ),
            "PKCS12": (
                "MUTUAL",
                f"{tls}ssl.truststore.location={write_pkcs12(folder / 'trust.p12', ca)}\n"
                f"ssl.keystore.location={write_pkcs12(folder / 'key.p12', alice.certificate, alice.key)}\n"
                f"ssl.truststore.password={SECRET}\nssl.keystore.password={SECRET}\nssl.key.password={SECRET}",
            ),
            "encrypted key": (
                "MUTUAL",
                f"{tls}{trust}ssl.certificate.location={locked.certificate}\nssl.key.location={locked.key}\n"
                f"ssl.key.password={SECRET}",
            ),
            "inline key": (
                "MUTUAL",
                f"{tls}{trust}ssl.keystore.certificate.chain={continued(alice.certificate)}\n"
                f"ssl.keystore.key={continued(alice.key)}",
            ),
            "PEM keystore": ("MUTUAL", secured.java("MUTUAL").read_text()),
            "PLAIN": ("BOTH", trust + java_password("PLAIN", USER, PASSWORD)),
            "SCRAM-SHA-512": ("BOTH", trust + java_password("SCRAM-SHA-512", USER, PASSWORD)),
            "SCRAM-SHA-256": (
                "SASL",
                f"security.protocol=sasl_plaintext\nsasl.mechanisms=SCRAM-SHA-256\nsasl.username={USER}\n"
                f"sasl.password={PASSWORD}",
            ),
            "Java OIDC": ("BOTH", trust + java_oidc(issuer.endpoint, ca)),
            "librdkafka OIDC": (
                "BOTH",
                f"{trust}security.protocol=sasl_ssl\nsasl.mechanisms=OAUTHBEARER\nsasl.oauthbearer.method=oidc\n"
                f"sasl.oauthbearer.client.id=mirror\nsasl.oauthbearer.client.secret={SECRET}\nhttps.ca.location={ca}\n"
                f"sasl.oauthbearer.scope=kafka\nsasl.oauthbearer.token.endpoint.url={issuer.endpoint}",
            ),
            "IAM": ("BOTH", trust + MSK.format(options=PROFILE)),
            "IAM as OAUTHBEARER": ("BOTH", trust + MSK_OAUTHBEARER.format(options=PROFILE)),
            "wrong password": ("BOTH", trust + java_password("SCRAM-SHA-512", USER, SECRET)),
            "wrong client secret": ("BOTH", trust + java_oidc(issuer.endpoint, ca, f"{SECRET}-old")),
            "wrong CA": ("TLS", f"{tls}ssl.ca.location={other.file}"),
            "wrong certificate": (
                "MUTUAL",
                f"{tls}{trust}ssl.certificate.location={untrusted.certificate}\nssl.key.location={untrusted.key}",
            ),
            "wrong profile": ("BOTH", trust + MSK.format(options='awsProfileName="absent"')),
        }


@pytest.fixture
def load(secured, files, tmp_path, monkeypatch):
    client_files.use_aws_profile(monkeypatch, tmp_path, "FIRST")

    def load(case):
        listener, text = files[case]
        (tmp_path / "client.properties").write_text(text)
        return load_connection_properties(
            tmp_path / "client.properties", {"bootstrap.servers": secured.address(listener)}
        )

    return load


def fetch_cluster_id(properties):
    async def fetch():
        with closing(BatchClient(properties)) as client:
            return (await client.fetch_metadata()).cluster_id

    return asyncio.run(fetch())


@pytest.mark.parametrize(
    "case",
    [
        *("consumer's file", "PKCS12", "PEM keystore", "encrypted key", "inline key"),
        *("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"),
        *("Java OIDC", "librdkafka OIDC", "IAM", "IAM as OAUTHBEARER"),
    ],
)
def test_both_libraries_log_in(load, case):
    properties = load(case)
    assert fetch_cluster_id(properties) == ClusterClient(properties, SystemClock(), WAIT_S).fetch_cluster_id()


@pytest.mark.parametrize(
    ("case", "of_mirror", "of_librdkafka"),
    [
        ("wrong password", "the broker refused the SCRAM-SHA-512 login: Authentication failed", "SASL authentication"),
        ("wrong client secret", "HTTP 401 (invalid_client); check the client id", "HTTP 401 (invalid_client)"),
        ("wrong CA", "check ssl.ca.location or ssl.truststore.location", "certificate verify failed"),
        ("wrong certificate", "client certificate", "ssl://"),
        ("wrong profile", "profile (absent) could not be found", "profile (absent) could not be found"),
    ],
)
def test_failed_login_is_explained_without_secrets(load, caplog, capfd, case, of_mirror, of_librdkafka):
    caplog.set_level("DEBUG", "tierd")
    properties = load(case)
    with pytest.raises(RequestFailed) as failure:
        fetch_cluster_id(properties)
    assert of_mirror in str(failure.value)
    client, texts = ClusterClient(properties, SystemClock(), 0.2), [str(failure.value)]

    def is_explained():
        with pytest.raises(ClusterUnavailable) as unavailable:
            client.fetch_cluster_id()
        texts.append(str(unavailable.value))
        return of_librdkafka in texts[-1]

    until("librdkafka reports the cause", is_explained)
    assert SECRET not in "".join([*texts, caplog.text, *capfd.readouterr()])


def test_host_name_is_verified_unless_that_is_turned_off(load):
    properties = load("consumer's file")
    properties["bootstrap.servers"] = properties["bootstrap.servers"].replace("127.0.0.1", "127.1")
    with pytest.raises(RequestFailed, match=r"mismatch.*check the broker's address"):
        fetch_cluster_id(properties)
    assert fetch_cluster_id(properties | {"ssl.endpoint.identification.algorithm": ""})


def test_iam_login_with_a_wrong_key_is_refused(load, monkeypatch, tmp_path):
    client_files.use_aws_profile(monkeypatch, tmp_path, "FIRST", SECRET)
    with pytest.raises(RequestFailed, match="refused the IAM login"):
        fetch_cluster_id(load("IAM"))


def test_replay_and_its_offset_reader_log_in_with_iam(load, secured, capsys, tmp_path):
    source = SourceTopic(tmp_path / "bucket")
    source.fill(3)
    source.commit({"g": {0: 1}})
    address, file = load("IAM")["bootstrap.servers"], tmp_path / "client.properties"
    (secured.folder / "iam-busy").touch()  # the first login is refused, as above MSK's limit of new connections
    done = tierd(
        capsys, "replay", "t", "--remote", source.url, "--bootstrap", address, "--client-config", file, "--groups"
    )
    assert done.code == 0, done
    target = Target(secured.daemon.address)
    assert (contents(target.read("t")), target.committed("g", "t")) == (contents(source.records), {0: 1})
    load("wrong profile")
    done = tierd(capsys, "replay", "t", "--remote", source.url, "--bootstrap", address, "--client-config", file)
    assert (done.code, "profile (absent) could not be found" in done.err) == (1, True), done


def test_replay_sends_whole_batches_with_oauth(load, secured, capsys, tmp_path):
    source = SourceTopic(tmp_path / "bucket")
    source.fill(3)
    login = ("--bootstrap", load("Java OIDC")["bootstrap.servers"], "--client-config", tmp_path / "client.properties")
    done = tierd(capsys, "replay", "t", "--remote", source.url, "--to-topic", "oauth", *login)
    assert (done.code, "librdkafka" in done.err) == (0, False), done
    assert contents(Target(secured.daemon.address).read("oauth")) == contents(source.records)


def test_offset_reader_reports_missing_credentials(load):
    with closing(GroupOffsetClient(load("wrong profile"), WAIT_S)) as client:
        assert "could not be found" in client.fetch(["g"])["g"].str()


@pytest.mark.full
def test_idle_librdkafka_connection_reauthenticates_with_new_credentials(load, secured, monkeypatch, tmp_path):
    monkeypatch.setattr(tokens, "_USED_FOR_S", 2)
    with closing(create_admin(load("IAM"), WAIT_S)) as admin:
        before = admin.fetch_metadata()
        client_files.use_aws_profile(monkeypatch, tmp_path, "LIBRDKAFKA")
        until("the new key is used", lambda: "LIBRDKAFKA" in (secured.folder / "iam-logins").read_text())
        assert admin.fetch_metadata().cluster_id == before.cluster_id


def test_next_session_uses_new_credentials_without_a_failed_request(load, secured, monkeypatch, tmp_path):
    monkeypatch.setattr(tokens, "_USED_FOR_S", 2)
    with asyncio.Runner() as runner, closing(BatchClient(load("IAM"))) as client:

        def uses_new_key():
            runner.run(client.fetch_metadata())
            return "RENEWED" in (secured.folder / "iam-logins").read_text()

        assert not uses_new_key()
        client_files.use_aws_profile(monkeypatch, tmp_path, "RENEWED")
        until("the new key is used", uses_new_key)
