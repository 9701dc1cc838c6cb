"""Watch mode settings that depend on the broker: its id and the addresses that it binds."""

import pytest

from tierd.config import broker_ports
from tierd.config.load import CommandLineOptions, SettingsError, load
from tierd.config.location_types import HostPort
from tierd.config.server_properties import parse_kafka_config
from tierd.config.summary import explain


@pytest.fixture
def load_watch(tmp_path, monkeypatch):
    (tmp_path / "hosts").write_text("127.0.0.1 localhost Alias # other\n127.0.1.1 other\n")
    monkeypatch.setattr(broker_ports, "_HOSTS_FILE", tmp_path / "hosts")

    def load_watch(properties, *sets, broker_id="broker.id=1", **options):
        path = tmp_path / "server.properties"
        path.write_text(f"{broker_id}\r\nlog.dirs={tmp_path}/a,{tmp_path}/b\r\n{properties}\r\n")
        given = CommandLineOptions(mode="watch", remote="file:/archive", kafka_config=path, sets=sets, **options)
        return load(given, base=tmp_path, need_data=True)

    return load_watch


@pytest.mark.parametrize(
    ("properties", "port"),
    [
        ("", 9192),
        ("listeners=PLAINTEXT://:9092\nadvertised.listeners=PLAINTEXT://kafka1:19092", 9192),
        ("listeners=PLAINTEXT://0.0.0.0:9092\nadvertised.listeners=PLAINTEXT://kafka1:9092", 9192),
        ("listeners=PLAINTEXT://[::]:9092", 9192),
        ("listeners=PLAINTEXT://LOCALHOST:9092", 9192),
        ("listeners=PLAINTEXT://alias:9092", 9192),
        ("listeners=PLAINTEXT://:9094,C://127.0.0.1:9092\ncontroller.listener.names=C", 9192),
        ("listeners=PLAINTEXT://:29092\nadvertised.listeners=PLAINTEXT://localhost:9092", 9192),
        ("listeners=PLAINTEXT://:9093", 9092),
        ("listeners=PLAINTEXT://192.0.2.1:9092", 9092),
        ("listeners=PLAINTEXT://other:9092", 9092),
        ("listeners=PLAINTEXT://[::1]:9092", 9092),
        ("port=9093", 9092),
    ],
)
def test_default_port_moves_only_on_a_collision(load_watch, properties, port):
    settings = load_watch(properties)
    assert settings.listener.address == HostPort("127.0.0.1", port)
    assert any("127.0.0.1:9192 because" in line for line in explain(settings)) == (port == 9192)


def test_default_port_moves_for_a_local_bootstrap_address(tmp_path):
    options = CommandLineOptions(
        mode="watch", remote="file:/archive", data=(tmp_path / "a",), node_id=1, bootstrap=":9092"
    )
    assert load(options).listener.port == 9192


@pytest.mark.parametrize(
    ("properties", "setting", "path"),
    [
        ("", "listener.address=127.0.0.1:9092", "listener.address"),
        ("listeners=A://127.0.0.1:9095", "listener.address=localhost:9095", "listener.address"),
        ("listeners=A://192.0.2.1:9095", "listener.address=0.0.0.0:9095", "listener.address"),
        ("", "listeners.SECOND.address=:9092", "listeners.SECOND.address"),
        ("", "listeners.SECOND.allow.anonymous=true", "listeners.SECOND.address"),
        ("", "http.address=:9092", "http.address"),
        ("listeners=A://:9092,B://:9192", "watch.topics.exclude=x", "listener.address"),
    ],
)
def test_address_of_the_broker_is_refused(load_watch, properties, setting, path):
    with pytest.raises(SettingsError) as refused:
        load_watch(properties, setting)
    assert [problem.path for problem in refused.value.problems if "broker listens" in problem.reason] == [path]


def test_explicit_listener_is_not_reported_as_moved(load_watch):
    assert not any("because" in line for line in explain(load_watch("", listen="127.0.0.1:9192")))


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
