"""Real clients against every listener type and SASL mechanism, including failures and what they log."""

import asyncio
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.abc import AbstractTokenProvider as AioTokenProvider
from aiokafka.helpers import create_ssl_context
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient
from kafka import KafkaConsumer, KafkaProducer
from kafka.net.sasl.oauth import AbstractTokenProvider

from kit.clients import kafka_tools
from kit.harnesses import daemon_ops
from kit.servers.secured_daemon import MECHANISMS, PASSWORD, USER, SecuredDaemon, running

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
WAYS = [
    ("TLS", None),
    ("MUTUAL", None),
    *(("SASL", item) for item in MECHANISMS),
    *(("BOTH", item) for item in MECHANISMS),
]
Way = tuple[str, str | None]
LIFETIME_S = 4


@pytest.fixture(scope="module")
def tierd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredDaemon]:
    with running(tmp_path_factory.mktemp("security"), f'connections.max.reauth.ms = "{LIFETIME_S}s"') as secured:
        yield secured
        assert secured.daemon.stop() == 0
        output = secured.daemon.log.read_text()
        assert PASSWORD not in output
        assert "eyJ" not in output  # no token
        assert "Traceback" not in output


def ids(way: object) -> str:
    return "-".join(map(str, way)) if isinstance(way, tuple) else str(way)


@pytest.mark.parametrize("way", WAYS, ids=ids)
def test_confluent_kafka(tierd: SecuredDaemon, way: Way) -> None:
    conf = tierd.librdkafka(*way)
    topic = f"c-{'-'.join(filter(None, way))}"
    producer = Producer(conf)
    for number in range(100):
        producer.produce(topic, b"%d" % number * 500)
    assert producer.flush(30) == 0
    consumer = Consumer(conf | {"group.id": f"g-{topic}", "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    got: list[bytes] = []
    deadline = time.monotonic() + 60
    while len(got) < 100 and time.monotonic() < deadline:
        message = consumer.poll(1)
        if message is not None and message.error() is None:
            got.append(message.value())
    consumer.close()
    assert got == [b"%d" % number * 500 for number in range(100)]


class Provider(AbstractTokenProvider):
    def __init__(self, secured: SecuredDaemon) -> None:
        self._secured = secured

    def token(self) -> str:
        return self._secured.token()


def python_settings(tierd: SecuredDaemon, listener: str, mechanism: str | None) -> dict[str, Any]:
    conf: dict[str, Any] = {"bootstrap_servers": tierd.address(listener)}
    conf["security_protocol"] = {"TLS": "SSL", "MUTUAL": "SSL", "SASL": "SASL_PLAINTEXT", "BOTH": "SASL_SSL"}[listener]
    conf["ssl_cafile"] = str(tierd.authority.file)
    if listener == "MUTUAL":
        conf |= {
            "ssl_certfile": str(tierd.client_certificate.certificate),
            "ssl_keyfile": str(tierd.client_certificate.key),
        }
    if mechanism == "OAUTHBEARER":
        return conf | {"sasl_mechanism": mechanism, "sasl_oauth_token_provider": Provider(tierd)}
    named = {"sasl_mechanism": mechanism, "sasl_plain_username": USER, "sasl_plain_password": PASSWORD}
    return conf | (named if mechanism else {})


@pytest.mark.parametrize("way", WAYS, ids=ids)
def test_kafka_python(tierd: SecuredDaemon, way: Way) -> None:
    conf = python_settings(tierd, *way)
    topic = f"p-{'-'.join(filter(None, way))}"
    producer = KafkaProducer(**conf)
    sent = [producer.send(topic, b"%d" % number * 500) for number in range(50)]
    assert [item.get(30).offset for item in sent] == list(range(50))
    producer.close()
    consumer = KafkaConsumer(topic, auto_offset_reset="earliest", consumer_timeout_ms=30_000, **conf)
    got = [next(consumer).value for _ in range(50)]
    consumer.close()
    assert got == [b"%d" % number * 500 for number in range(50)]


class AioProvider(AioTokenProvider):
    def __init__(self, secured: SecuredDaemon) -> None:
        self._secured = secured

    async def token(self) -> str:
        return self._secured.token()


@pytest.mark.parametrize("way", [way for way in WAYS if way[0] != "SASL"], ids=ids)
def test_aiokafka(tierd: SecuredDaemon, way: Way) -> None:
    listener, mechanism = way
    shown = (
        (str(tierd.client_certificate.certificate), str(tierd.client_certificate.key))
        if listener == "MUTUAL"
        else (None, None)
    )
    conf: dict[str, Any] = {
        "bootstrap_servers": tierd.address(listener),
        "security_protocol": "SSL" if mechanism is None else "SASL_SSL",
        "ssl_context": create_ssl_context(cafile=str(tierd.authority.file), certfile=shown[0], keyfile=shown[1]),
    }
    if mechanism == "OAUTHBEARER":
        conf |= {"sasl_mechanism": mechanism, "sasl_oauth_token_provider": AioProvider(tierd)}
    elif mechanism is not None:
        named = {"sasl_mechanism": mechanism, "sasl_plain_username": USER, "sasl_plain_password": PASSWORD}
        conf |= named

    async def round_trip() -> list[bytes | None]:
        topic = f"a-{'-'.join(filter(None, way))}"
        async with AIOKafkaProducer(**conf) as producer:
            for number in range(20):
                await producer.send_and_wait(topic, b"%d" % number * 500)
        async with AIOKafkaConsumer(topic, auto_offset_reset="earliest", **conf) as consumer:
            return [(await consumer.getone()).value for _ in range(20)]

    got = asyncio.run(asyncio.wait_for(round_trip(), 60))
    assert got == [b"%d" % number * 500 for number in range(20)]


@pytest.mark.kafka
def test_kafka_tools(tierd: SecuredDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{tierd.folder}/token"
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", token)
    with kafka_tools.running(tierd.daemon.address, tmp_path) as kafkas:
        for listener, mechanism in WAYS:
            if listener == "SASL":
                continue  # the same without TLS
            kafkas.address = tierd.address(listener)
            file = str(tierd.java(listener, mechanism))
            topic = f"j-{listener}-{mechanism}"
            output = kafkas.run(
                "VerifiableProducer", "--topic", topic, "--max-messages", "20", "--command-config", file
            )
            assert '"acked":20' in output.text.replace(" ", ""), (listener, mechanism, output)
            if mechanism != "SCRAM-SHA-512":
                continue  # it takes a second each
            args = ("--topic", topic, "--from-beginning", "--max-messages", "20", "--command-config", file)
            output = kafkas.run("consumer.ConsoleConsumer", *args)
            assert re.findall(r"^\d+$", output.text, re.MULTILINE) == [str(number) for number in range(20)], output
        manage_users(tierd, kafkas)


def manage_users(tierd: SecuredDaemon, kafkas: kafka_tools.ToolRunner) -> None:
    """Create, describe and delete a user with kafka-configs over an authenticated listener."""
    file = str(tierd.java("BOTH", "SCRAM-SHA-512"))
    entity = ("--command-config", file, "--entity-type", "users", "--entity-name", "zoe")
    created = "SCRAM-SHA-256=[iterations=8192,password=zoes]"
    output = kafkas.run("kafka.admin.ConfigCommand", "--alter", *entity, "--add-config", created)
    assert output.status == 0, output
    listed = tierd.daemon.run_command("users", "list").stdout
    assert "zoe    SCRAM-SHA-256  8192 iterations" in listed, listed
    zoe = tierd.librdkafka("SASL", "SCRAM-SHA-256") | {"sasl.username": "zoe", "sasl.password": "zoes"}
    assert AdminClient(zoe).list_topics(timeout=20).brokers
    output = kafkas.run("kafka.admin.ConfigCommand", "--describe", *entity)
    assert "SCRAM credential configs for user-principal 'zoe' are SCRAM-SHA-256=iterations=8192" in output.text, output
    output = kafkas.run("kafka.admin.ConfigCommand", "--alter", *entity, "--delete-config", "SCRAM-SHA-256")
    assert output.status == 0, output
    assert "zoe" not in tierd.daemon.run_command("users", "list").stdout
    output = kafkas.run("kafka.admin.ConfigCommand", "--alter", *entity, "--delete-config", "SCRAM-SHA-256")
    assert output.status != 0
    wrong = str(tierd.java("BOTH", "PLAIN", password="wrong"))
    output = kafkas.run("kafka.admin.ConfigCommand", "--describe", "--command-config", wrong, "--entity-type", "topics")
    assert "Authentication failed: Invalid username or password" in output.text, output


def first_error(conf: dict[str, Any]) -> str:
    """Return the first connection error that librdkafka reports."""
    output: list[KafkaError] = []
    client = Producer(conf | {"error_cb": output.append, "log_level": 0})
    deadline = time.monotonic() + 60
    while not output and time.monotonic() < deadline:
        client.poll(0.1)
    return output[0].str()


def test_misconfigured_clients_get_clear_errors(tierd: SecuredDaemon) -> None:
    sasl = tierd.librdkafka("SASL", "PLAIN")
    assert "Invalid username or password" in first_error(sasl | {"sasl.password": "wrong"})
    scram = tierd.librdkafka("BOTH", "SCRAM-SHA-256")
    assert "invalid credentials with SASL mechanism SCRAM-SHA-256" in first_error(scram | {"sasl.username": "nobody"})
    first_error({"bootstrap.servers": tierd.address("TLS")})
    first_error(tierd.librdkafka("TLS") | {"bootstrap.servers": tierd.address("SASL")})
    first_error(tierd.librdkafka("TLS") | {"bootstrap.servers": tierd.address("MUTUAL")})
    expected = {
        "unknown user or wrong password",
        "unknown user",
        "the client does not use TLS; is it set to PLAINTEXT or SASL_PLAINTEXT?",
        "is the client using HTTP or TLS on a plaintext Kafka port?",
        "the client sent no certificate",
    }
    for why in expected:  # the client may see the disconnect before the reason is logged
        daemon_ops.until(why, lambda why=why: why in tierd.daemon.log.read_text(), timeout_s=30)  # type: ignore[misc]


def test_clients_reauthenticate_before_the_session_expires(tierd: SecuredDaemon) -> None:
    errors: list[KafkaError] = []
    failed: list[KafkaError] = []
    producer = Producer(tierd.librdkafka("BOTH", "SCRAM-SHA-256") | {"error_cb": errors.append, "log_level": 0})
    began = time.monotonic()
    while time.monotonic() < began + LIFETIME_S + 1:
        producer.produce("again", b"x", on_delivery=lambda error, _: failed.append(error) if error else None)
        producer.poll(0.05)
    assert producer.flush(30) == 0
    assert (errors, failed) == ([], [])


def test_renewed_certificates_are_loaded(tierd: SecuredDaemon) -> None:
    tierd.authority.sign("renewed", file="server")
    renewed = "reloaded credentials or certificates"
    daemon_ops.until(renewed, lambda: renewed in tierd.daemon.log.read_text(), timeout_s=30)
    assert AdminClient(tierd.librdkafka("TLS")).list_topics(timeout=20).brokers


def test_user_is_removed_while_connected(tierd: SecuredDaemon, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("brief")
    tierd.daemon.run_command("users", "add", "brief", "--password-file", str(tmp_path / "password"))
    conf = tierd.librdkafka("SASL", "SCRAM-SHA-512") | {"sasl.username": "brief", "sasl.password": "brief"}
    client = AdminClient(conf | {"log_level": 0})
    assert client.list_topics(timeout=20).brokers
    client.list_consumer_groups().result(20)  # connects to the broker, because the bootstrap connection is closed
    tierd.daemon.run_command("users", "remove", "brief")
    with pytest.raises(KafkaException):
        client.list_topics(timeout=1)
    assert "its user was removed" in tierd.daemon.log.read_text()
