"""Java and librdkafka client properties, and the command's other arguments. No message shows a secret."""

import jwt
import pytest

from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import SECRET, token_endpoint, write_pkcs12
from kit.harnesses.cli import tierd
from kit.harnesses.replay import SourceTopic
from tierd.base.errors import UsageError
from tierd.kafka_client.admin import create_admin
from tierd.kafka_client.client_properties import load_connection_properties, load_properties, redact
from tierd.kafka_client.connection_settings import connection_settings

VAULT = "config.providers=vault\nconfig.providers.vault.class=com.example.VaultProvider\n"
ENVIRONMENT = """
    config.providers=env
    config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
"""


def load(tmp_path, text, *options):
    (tmp_path / "client.properties").write_text(text)
    notes = []
    return load_properties(tmp_path / "client.properties", options, notes.append), notes


def test_java_file_is_translated_and_options_win(tmp_path):
    text = r"""
        bootstrap.servers=elsewhere:9092
        acks=1
        security.protocol=SASL_SSL
        ssl.endpoint.identification.algorithm=
        sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
            username='alice' \
            password="a \\"b\\"; c=d";
    """
    properties, notes = load(tmp_path, text, "security.protocol=SASL_PLAINTEXT")
    assert properties == {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.username": "alice",
        "sasl.password": 'a "b"; c=d',
    }
    assert notes[0].endswith("acks, bootstrap.servers")
    assert redact('Invalid value "a "b"; c=d" for alice', properties) == 'Invalid value "(secret)" for alice'


@pytest.mark.parametrize(
    "line",
    [
        *("auto.register.schemas=false", "spring.kafka.bootstrap-servers=a:1", "plugin.path=/opt", "app.main.class=A"),
        *("connections.max.idle.ms=-1", "max.poll.interval.ms=1000", "linger.ms=100000", "batch.size=0"),
        *("queuing.strategy=lifo", "default.topic.config=a"),
    ],
)
def test_unusable_property_of_a_file_is_ignored_with_a_note(tmp_path, capfd, line):
    properties, notes = load(tmp_path, f"{line}\ncompression.type=lz4\n{SECRET}")
    assert properties == {"compression.type": "lz4"}
    assert set(notes[0].partition(": ")[2].split(", ")) == {line.partition("=")[0], "entry 3"}
    assert load_connection_properties(tmp_path / "client.properties", {}) == {}
    assert capfd.readouterr().err == ""


def test_config_providers_resolve_what_the_connection_needs(tmp_path, monkeypatch):
    monkeypatch.setenv("KAFKA_USER", "alice")
    (tmp_path / "secrets").write_text(f"password={SECRET}")
    (tmp_path / "rack").write_text("a\n")
    text = f"""
        config.providers=file, dir,env,vault
        config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
        config.providers.dir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
        config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
        sasl.jaas.config=PlainLoginModule required username="${{env:KAFKA_USER}}" \
            password="${{file:{tmp_path}/secrets:password}}";
        client.rack=${{dir:{tmp_path}:rack}}
        client.id=${{other:a}}
        database.password=${{vault:a}}
    """
    expected = {"sasl.username": "alice", "sasl.password": SECRET, "client.rack": "a", "client.id": "${other:a}"}
    assert load(tmp_path, text)[0] == expected
    for limit in ("file.param.allowed.paths=/srv", "dir.param.allowed.paths=/srv", "env.param.allowlist.pattern=A.*"):
        with pytest.raises(UsageError, match="does not allow it"):
            load(tmp_path, f"{text}config.providers.{limit}")


def test_login_of_strimzi_obtains_a_token(tmp_path):
    authority = CertificateAuthority(tmp_path)
    token = jwt.encode({"exp": 2**32}, None, "none")
    with token_endpoint(authority, lambda: token) as issuer:
        text = f"""
            security.protocol=SASL_SSL
            sasl.mechanism=OAUTHBEARER
            sasl.login.callback.handler.class=io.strimzi.kafka.oauth.client.JaasClientOauthLoginCallbackHandler
            sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
                oauth.client.id="mirror" oauth.client.secret="{SECRET}" oauth.scope="kafka" \
                oauth.token.endpoint.uri="{issuer.endpoint}" oauth.sasl.extension.pool="a" \
                oauth.ssl.truststore.location="{write_pkcs12(tmp_path / "trust.p12", authority.file)}" \
                oauth.ssl.truststore.password="{SECRET}" oauth.ssl.truststore.type="PKCS12";
        """
        properties, _ = load(tmp_path, text)
        tokens = connection_settings(properties).login.tokens
        assert (tokens.get(60).value, tokens.extensions) == (token, {"pool": "a"})
        create_admin(properties | {"bootstrap.servers": "", "sasl.oauthbearer.audience": "a"}, 60).open()


@pytest.mark.parametrize(
    ("text", "words", "expected"),
    [
        ("security.protocol=SSL\nssl.truststore.location={jks}", (), "store.jks: the JKS store is truncated"),
        ("security.protocol=SSL\nssl.keystore.location=-----BEGIN PRIVATE KEY----- hunter2", (), "not its content"),
        ("security.protocol=SSL\nssl.truststore.location={jks}.absent", (), "No such file"),
        ('sasl.jaas.config=CustomLoginModule required password="hunter2";', (), "PlainLoginModule"),
        ("sasl.login.callback.handler.class=a.B", (), "Java class"),
        ("sasl.password=\nhunter2", (), "entry 2 is not a client property"),
        ("sasl.pasword=hunter2", (), 'No such configuration property: "sasl.pasword"'),
        ("", ("-X", "sasl.password=hunter2"), "--client-config"),
        ('sasl.jaas.config=IAMLoginModule required\nawsRoleArn="hunter2";', (), "needs a backslash"),
        ("client.id=a\nSECURITY_PROTOCOL=SSL", (), "entry 2 is a misspelled security property"),
        ("security.protocol=SSL\nssl.truststore-password=hunter2", (), "entry 2 is a misspelled security property"),
        ("hunter2", (), "has no client property"),
        ("sasl.jaas.config=ScramLoginModule required password=hunter2 tokenauth=true;", (), "delegation tokens"),
        ("sasl.jaas.config=OAuthBearerLoginModule required oauth.refresh.token=hunter2;", (), "token is not supported"),
        ("config.providers=vault\nsasl.password=${{vault:hunter2}}", (), "class of its config provider"),
        ("", ("-X", "lingre.ms=1"), 'No such configuration property: "lingre.ms"'),
        ("", ("-X", "hunter2"), "NAME=VALUE"),
        ("", ("--bootstrap", "alice:hunter2@127.0.0.1:1"), "must not contain credentials"),
        ("", ("--to-topic", "a b"), "Topic name is invalid"),
        ("", ("--to-topic", "__consumer_offsets"), "internal topic"),
        ("", ("--to-topic", "tierd-replay-progress"), "is the progress topic"),
        ("", ("--overwrite-offsets",), "requires --groups"),
        ("", ("--timeout", "0"), "is less than 1ms"),
        ("", ("--rate", "nan"), "--rate"),
    ],
)
def test_invalid_input_is_explained_without_secrets(capsys, tmp_path, text, words, expected):
    (tmp_path / "store.jks").write_bytes(b"\xfe\xed\xfe\xed\0\0\0\2")
    file = tmp_path / "client.properties"
    file.write_text(text.format(jks=tmp_path / "store.jks"))
    url = SourceTopic(tmp_path / "bucket").url
    done = tierd(capsys, "replay", "t", "--remote", url, "--bootstrap", "127.0.0.1:1", "--client-config", file, *words)
    assert (done.code, expected in done.err, SECRET in done.err + done.out) == (2, True, False), done


@pytest.mark.parametrize("option", ["transaction.timeout.ms=60000ms", "batch.size=16k"])
def test_number_with_a_unit_is_rejected(option):
    with pytest.raises(UsageError, match="must be a number without a unit"):
        load_properties(None, [option], print)


@pytest.mark.parametrize(
    "text",
    [
        "security.protocol=SSL\nsasl.jaas.config=${vault:a}\nsasl.mechanism=${vault:a}",
        "security.protocol=SASL_PLAINTEXT\nssl.key.password=${vault:a}",
        "security.protocol=SSL\nssl.provider=${vault:a}",
        "sasl.mechanism=PLAIN\nsasl.oauthbearer.client.secret=${vault:a}",
    ],
)
def test_variable_of_an_unused_property_needs_no_provider(tmp_path, text):
    name, _, value = text.partition("\n")[0].partition("=")
    assert load(tmp_path, VAULT + text)[0] == {name: value}


def test_unset_variable_is_named(tmp_path, monkeypatch):
    monkeypatch.delenv("UNSET", raising=False)
    with pytest.raises(UsageError, match=r"sasl\.password: .*UNSET is not set in tierd's environment"):
        load(tmp_path, ENVIRONMENT + "sasl.password=${env:UNSET}")


@pytest.mark.parametrize("jaas", ["${env:LOGIN}", "PlainLoginModule required username=a password=b; // until May"])
def test_complete_login_may_precede_an_application_property(tmp_path, monkeypatch, jaas):
    monkeypatch.setenv("LOGIN", "PlainLoginModule required username=a password=b;")
    properties, _ = load(tmp_path, f"{ENVIRONMENT}sasl.jaas.config={jaas}\napp.input-topic=a")
    assert properties == {"sasl.username": "a", "sasl.password": "b"}


@pytest.mark.parametrize(("written", "is_ambiguous"), [("ä", True), (r"\u00e4", False)])
def test_password_that_java_decodes_differently_gets_a_warning(tmp_path, caplog, written, is_ambiguous):
    assert load(tmp_path, f"# für Kafka\nsasl.password={written}")[0] == {"sasl.password": "ä"}
    assert ("sasl.password" in caplog.text) == is_ambiguous


def test_listener_that_needs_a_login_is_not_taken_for_kerberos():
    with pytest.raises(UsageError, match="needs a SASL login: pass --client-config"):
        load_connection_properties(None, {"security.protocol": "sasl_plaintext"})
