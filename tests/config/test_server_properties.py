"""Spellings and variables of server.properties. tests/oracle/test_properties.py compares many more with Kafka."""

from pathlib import Path

import pytest

from kit.builders.kafka_config import parse_kafka_config
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.location_types import HostPort

SECRET = "hunter2"
PROVIDERS = """
config.providers=env,file,directory,vault
config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
config.providers.directory.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
config.providers.vault.class=com.example.VaultProvider
"""


@pytest.fixture
def load_watch(tmp_path, monkeypatch):
    monkeypatch.delenv("UNSET", raising=False)

    def load_watch(text, **options):
        path = tmp_path / "server.properties"
        path.write_text(f"{PROVIDERS}node.id=1\nlog.dirs={tmp_path}/logs\n{text}\n")
        given = CommandLineOptions(mode="watch", remote="file:/archive", kafka_config=path, **options)
        return load(given, base=tmp_path, need_data=True)

    return load_watch


def find_only_problem(load_watch, text, **options):
    with pytest.raises(SettingsError) as refused:
        load_watch(text, **options)
    (problem,) = refused.value.problems
    return problem


def test_listener_names_ignore_case(load_watch):
    settings = load_watch("""
        listeners=controller://:9093,internal://:9094
        controller.listener.names=CONTROLLER
        listener.security.protocol.map=CONTROLLER:PLAINTEXT,INTERNAL:SSL
    """)
    assert settings.watch.client_properties() == {"bootstrap.servers": "127.0.0.1:9094", "security.protocol": "ssl"}


@pytest.mark.parametrize("protocols", ["INTERNAL: PLAINTEXT", "A:SSL ,\tinternal : plaintext,"])
def test_protocol_map_may_have_spaces(protocols):
    text = f"listeners=INTERNAL://:9094\nlistener.security.protocol.map={protocols}"
    assert parse_kafka_config(text).security_protocol == "PLAINTEXT"


def test_ipv6_listener_needs_no_brackets():
    assert parse_kafka_config("listeners=PLAINTEXT://::1:9094").bootstrap == HostPort("::1", 9094)


def test_only_spaces_and_control_characters_are_trimmed():
    assert parse_kafka_config("log.dirs=/a\xa0 \x01").log_dirs == (Path("/a\xa0"),)


def test_listeners_override_the_settings_from_before_kafka_3():
    assert parse_kafka_config("listeners=SSL://a:1\nadvertised.host.name=b\nprocess.roles=broker").bootstrap.host == "a"
    assert parse_kafka_config("port=1\nprocess.roles=broker").bootstrap.port == 9092


def test_variables_are_resolved(load_watch, tmp_path, monkeypatch):
    monkeypatch.setenv("BROKER_HOST", "kafka7")
    (tmp_path / "values").write_text("id = 7")
    (tmp_path / "disks").write_text(f"{tmp_path}/a, {tmp_path}/b\n")
    settings = load_watch(f"""
        advertised.listeners=PLAINTEXT://${{env:BROKER_HOST}}:9092
        node.id=${{file:{tmp_path}/values:id}}
        log.dirs=${{directory:{tmp_path}:disks}}
        ssl.key.password=${{vault:key}}
        log.dir=${{env:UNSET}}
    """)
    assert settings.watch.bootstrap == (HostPort("kafka7", 9092),)
    assert settings.node_id == 7
    assert settings.watch.log_dirs == (tmp_path / "a", tmp_path / "b")


@pytest.mark.parametrize(
    ("variable", "cause"),
    [
        ("${env:UNSET}", "UNSET is not set in tierd's environment"),
        ("${vault:a}", "com.example.VaultProvider"),
        ("${file:/absent/values:a}", "/absent/values: No such file"),
        ("${file:values:a}", "relative path"),
        (f"${{env:UNSET:-{SECRET}}}", "neither a path nor a default"),
    ],
)
@pytest.mark.parametrize(
    ("line", "option", "remedy"),
    [
        ("node.id={}", "--node-id", {"node_id": 1}),
        ("log.dirs=/data/{}", "--data", {"data": (Path("/data/kafka"),)}),
        ("advertised.listeners=PLAINTEXT://{}:9092", "--bootstrap", {"bootstrap": "kafka:9092"}),
        ("listener.security.protocol.map=PLAINTEXT:{}", "--bootstrap", {"bootstrap": "kafka:9092"}),
    ],
)
def test_unresolved_variable_has_a_cause_and_a_working_remedy(load_watch, variable, cause, line, option, remedy):
    reason = find_only_problem(load_watch, line.format(variable)).reason
    assert cause in reason
    assert f"pass {option}" in reason
    assert SECRET not in reason
    load_watch(line.format(variable), **remedy)


def test_unresolved_node_id_is_read_from_meta_properties(load_watch, tmp_path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "meta.properties").write_text("version=1\nnode.id=7\n")
    assert load_watch("node.id=${env:UNSET}").node_id == 7


@pytest.mark.parametrize("name", ["node.id", "advertised.listeners", "listener.security.protocol.map"])
def test_invalid_value_of_a_variable_is_not_shown(load_watch, monkeypatch, name):
    monkeypatch.setenv("WRONG", f"PLAINTEXT:{SECRET}")
    reason = find_only_problem(load_watch, f"{name}=${{env:WRONG}}").reason
    assert "${env:WRONG}" in reason
    assert SECRET not in reason.lower()


@pytest.mark.parametrize("text", ["node.id=${ID}", "node.id=${env:ID}\nconfig.providers=file, env"])
def test_variable_without_a_provider_is_explained(load_watch, monkeypatch, text):
    monkeypatch.setenv("ID", "1")
    assert "config.providers" in find_only_problem(load_watch, text).reason


def test_listener_without_a_protocol_is_refused(load_watch):
    assert "listener.security.protocol.map" in find_only_problem(load_watch, "listeners=INTERNAL://:9094").reason


@pytest.mark.parametrize(("size_bytes", "count", "limit"), [(1, 1001, "1000 variables"), (1 << 20, 5, "4 MiB")])
def test_variables_have_limits(load_watch, tmp_path, size_bytes, count, limit):
    (tmp_path / "part").write_text("a" * size_bytes)
    text = "log.dirs=/" + f"${{directory:{tmp_path}:part}}" * count
    with pytest.raises(SettingsError, match=f"limit of {limit}"):
        load_watch(text)


def test_log_directory_with_a_null_character_is_refused(load_watch):
    assert "not a list of paths" in find_only_problem(load_watch, r"log.dirs=/a\u0000b").reason


def test_port_that_kafka_chooses_is_no_bootstrap_address(load_watch):
    assert "pass --bootstrap" in find_only_problem(load_watch, "listeners=PLAINTEXT://:0").reason
