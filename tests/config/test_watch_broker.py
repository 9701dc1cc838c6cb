"""Watch mode settings that depend on the broker: its id and the addresses that it binds."""

from contextlib import nullcontext

import pytest

from kit.builders.kafka_config import parse_kafka_config
from tierd.config import broker_defaults
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.location_types import HostPort


@pytest.fixture
def load_watch(tmp_path, monkeypatch):
    (tmp_path / "hosts").write_text("127.0.0.1 localhost Alias # other\n127.0.1.1 other\n")
    monkeypatch.setattr(broker_defaults, "_HOSTS_FILE", tmp_path / "hosts")

    def load_watch(properties, *sets, broker_id="broker.id=1", **options):
        path = tmp_path / "server.properties"
        path.write_text(f"{broker_id}\r\nlog.dirs={tmp_path}/a,{tmp_path}/b\r\n{properties}\r\n")
        given = CommandLineOptions(mode="watch", remote="file:/archive", kafka_config=path, sets=sets, **options)
        return load(given, base=tmp_path, need_data=True)

    return load_watch


@pytest.mark.parametrize(
    ("properties", "collides"),
    [
        ("", True),
        ("listeners=PLAINTEXT://:9092\nadvertised.listeners=PLAINTEXT://kafka1:19092", True),
        ("listeners=PLAINTEXT://0.0.0.0:9092\nadvertised.listeners=PLAINTEXT://kafka1:9092", True),
        ("listeners=PLAINTEXT://[::]:9092", True),
        ("listeners=PLAINTEXT://LOCALHOST:9092", True),
        ("listeners=PLAINTEXT://alias:9092", True),
        ("listeners=PLAINTEXT://:9094,C://127.0.0.1:9092\ncontroller.listener.names=C", True),
        ("listeners=PLAINTEXT://:29092\nadvertised.listeners=PLAINTEXT://localhost:9092", True),
        ("listeners=PLAINTEXT://:9093", False),
        ("listeners=PLAINTEXT://192.0.2.1:9092", False),
        ("listeners=PLAINTEXT://other:9092", False),
        ("listeners=PLAINTEXT://[::1]:9092", False),
        ("port=9093", False),
    ],
)
def test_listener_is_opened_only_on_request_and_not_on_the_brokers_address(load_watch, properties, collides):
    assert load_watch(properties).endpoints == {}
    with pytest.raises(SettingsError, match="broker listens") if collides else nullcontext():
        assert load_watch(properties, listen="127.0.0.1:9092").endpoints["PLAINTEXT"].port == 9092


def test_local_bootstrap_address_is_the_brokers(tmp_path):
    options = CommandLineOptions(
        mode="watch", remote="file:/archive", data=(tmp_path / "a",), node_id=1, bootstrap=":9092", listen=":9092"
    )
    with pytest.raises(SettingsError, match="broker listens"):
        load(options)


@pytest.mark.parametrize(
    ("properties", "setting", "path"),
    [
        ("", "listener.address=127.0.0.1:9092", "listener.address"),
        ("listeners=A://127.0.0.1:9095", "listener.address=localhost:9095", "listener.address"),
        ("listeners=A://192.0.2.1:9095", "listener.address=0.0.0.0:9095", "listener.address"),
        ("", "listeners.SECOND.address=:9092", "listeners.SECOND.address"),
        ("", "listeners.SECOND.allow.anonymous=true", "listeners.SECOND.address"),
        ("", "http.address=:9092", "http.address"),
    ],
)
def test_address_of_the_broker_is_refused(load_watch, properties, setting, path):
    with pytest.raises(SettingsError) as refused:
        load_watch(properties, setting)
    assert [problem.path for problem in refused.value.problems if "broker listens" in problem.reason] == [path]


def test_listener_settings_from_before_kafka_3():
    assert parse_kafka_config("host.name=a\nport=1").bootstrap == HostPort("a", 1)
    assert parse_kafka_config("advertised.host.name=b\nport=1").bootstrap == HostPort("b", 1)


@pytest.mark.parametrize("broker_id", ["", "broker.id=-1"])
def test_generated_broker_id_is_read_from_meta_properties(load_watch, tmp_path, broker_id):
    with pytest.raises(SettingsError, match="start Kafka first, or pass --node-id"):
        load_watch("", broker_id=broker_id)
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "meta.properties").write_bytes(b"#\r\nversion=0\r\nbroker.id=1001\r\n")
    assert load_watch("", broker_id=broker_id).node_id == 1001
