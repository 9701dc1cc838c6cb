"""Watch mode settings: values from Kafka's server.properties, and explicit options."""

from pathlib import Path

import pytest

from kit.builders.kafka_config import parse_kafka_config
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.location_types import HostPort
from tierd.config.model import WATCH, Settings
from tierd.config.serving import explain, find_warnings
from tierd.config.source_cluster import Watch
from tierd.config.topic_precedence import TopicDefaults
from tierd.tiering.interface.options import watch_options

SERVER = """
process.roles=broker
node.id=7
controller.listener.names=CONTROLLER
listeners=CONTROLLER://:9093,INSIDE://:9091,OUTSIDE://0.0.0.0:9092
advertised.listeners=INSIDE://kafka7:9091,OUTSIDE://[2001:db8::7]:9092
listener.security.protocol.map=CONTROLLER:PLAINTEXT,INSIDE:SASL_SSL,OUTSIDE:SSL
log.dirs={0}/a, {0}/b
"""


def load_watch(tmp_path: Path, server: str | None = SERVER, *sets: str, **more: object) -> Settings:
    path = tmp_path / "server.properties"
    if server is not None:
        path.write_text(server.replace("{0}", str(tmp_path)))
        more["kafka_config"] = path
    given = {"remote": "file:/archive", "mode": WATCH, "sets": sets, **more}
    return load(CommandLineOptions(**given), base=tmp_path, need_data=True)  # type: ignore[arg-type]


def problems(*given: object, **more: object) -> list[str]:
    with pytest.raises(SettingsError) as refused:
        load_watch(*given, **more)  # type: ignore[arg-type]
    return [str(problem) for problem in refused.value.problems]


def test_server_properties_provide_all_broker_settings(tmp_path: Path) -> None:
    settings = load_watch(tmp_path, state=tmp_path / "state")
    assert settings.is_watch
    assert not settings.is_archive
    assert settings.node_id == 7
    assert settings.watch.log_dirs == (tmp_path / "a", tmp_path / "b")
    assert settings.watch.pin_dirs == (tmp_path / "a.tierd-pins", tmp_path / "b.tierd-pins")
    assert settings.data_dirs == (tmp_path / "state" / "local",)
    assert settings.watch.client_properties() == {"bootstrap.servers": "kafka7:9091", "security.protocol": "sasl_ssl"}
    assert explain(settings)[0] == "watch: node 7 of the Kafka cluster at kafka7:9091"


def test_default_state_dir_is_next_to_the_resolved_log_dir(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    settings = load_watch(tmp_path, f"broker.id=0\nlog.dir={tmp_path}/link")
    assert settings.state_dir == tmp_path / "real.tierd"
    assert settings.watch.pin_dirs == (tmp_path / "real.tierd-pins",)
    assert settings.node_id == 0
    assert settings.watch.bootstrap == (HostPort("127.0.0.1", 9092),)


def test_warns_that_descriptor_pins_do_not_survive_a_restart(tmp_path: Path) -> None:
    assert not find_warnings(load_watch(tmp_path, state=tmp_path / "state"))
    (warning,) = find_warnings(load_watch(tmp_path, SERVER, "watch.pin=descriptors", state=tmp_path / "state"))
    assert "are lost if tierd" in warning


def test_explicit_options_override_server_properties(tmp_path: Path) -> None:
    sets = ("watch.client.client.id=tierd", "watch.topics.include=orders-*, clicks", "watch.client.ssl.ca.location=/ca")
    settings = load_watch(
        tmp_path, SERVER, *sets, state=tmp_path / "s", data=(tmp_path / "c",), bootstrap="one:1,127.0.0.1:2"
    )
    assert settings.watch.log_dirs == (tmp_path / "c",)
    assert settings.watch.bootstrap == (HostPort("one", 1), HostPort("127.0.0.1", 2))
    assert settings.watch.client_properties() == {
        "bootstrap.servers": "one:1,127.0.0.1:2",
        "client.id": "tierd",
        "ssl.ca.location": "/ca",
    }
    assert settings.watch.include == ("orders-*", "clicks")
    assert [topic for topic in ("orders-x", "clicks", "clicks2", "Clicks") if settings.watch.wants(topic)] == [
        "orders-x",
        "clicks",
    ]


def test_internal_and_excluded_topics_are_not_selected() -> None:
    watch = Watch(exclude=("tmp-*",))
    assert watch.wants("__mine")
    assert not watch.wants("tmp-1")
    assert not watch.wants("__consumer_offsets")


def test_schemas_topic_is_selected_unless_it_is_excluded() -> None:
    for watch, is_selected in (Watch(include=("orders",)), True), (Watch(exclude=("_*",)), False):
        assert watch.wants("_schemas") is watch_options(watch).is_selected("_schemas") is is_selected


def test_schemas_topic_is_uploaded_early_and_only_its_own_table_expires_it() -> None:
    def limits(topic: str, **tables: dict[str, str]) -> tuple[int | None, ...]:
        defaults = TopicDefaults(tiering=True, topics={"*": {"retention.ms": "5", "retention.bytes": "6"}} | tables)
        found = defaults.resolve_watched(topic)
        shown = {item.name: int(item.text) for item in defaults.in_force_watched(topic) if item.name in names}
        values = found.retention_ms, found.retention_bytes, found.tierd_archive_max_age_ms
        assert [shown[name] for name in names] == [value or -1 for value in values]
        return values

    names = ("retention.ms", "retention.bytes", "tierd.archive.max.age.ms")
    assert limits("orders") == (5, 6, 3_600_000)
    assert limits("_schemas") == (None, None, 10_000)
    assert limits("_schemas", **{"_*": {names[2]: "7000"}}) == (None, None, 7000)
    assert limits("_schemas", _schemas={"retention.ms": "9", names[2]: "-1"}) == (9, None, None)


def test_broker_options_are_required_without_server_properties(tmp_path: Path) -> None:
    settings = load_watch(tmp_path, None, data=(tmp_path / "c",), node_id=0, bootstrap=":9092")
    assert (settings.node_id, settings.state_dir) == (0, tmp_path / "c.tierd")
    assert [line.split(":")[0] for line in problems(tmp_path, None)] == ["watch.log.dirs", "node.id", "watch.bootstrap"]


def test_client_passwords_are_rejected_in_set_and_never_printed(tmp_path: Path) -> None:
    toml = tmp_path / "tierd.toml"
    toml.write_text('[watch.client]\n"sasl.password" = "hush"\nenable.ssl.certificate.verification = false\n')
    settings = load_watch(tmp_path, config=toml, state=tmp_path / "state")
    assert settings.watch.client.values["sasl.password"] == "hush"
    assert settings.watch.client.values["enable.ssl.certificate.verification"] == "false"
    assert "hush" not in repr(settings)
    assert any(
        "secrets on a command line" in line for line in problems(tmp_path, SERVER, "watch.client.sasl.password=x")
    )
    toml.write_text('[watch.client]\n"sasl.password" = ["hush"]\n')
    assert not any("hush" in line for line in problems(tmp_path, config=toml, state=tmp_path / "state"))


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({"state": "a/tierd"}, "must not be inside Kafka's log directory"),
        ({"state": "s", "remote": "file:a/bucket"}, "must not be inside Kafka's log directory"),
        ({"state": "s", "node_id": 8}, "differs from node id 7"),
        ({"state": "s", "sets": ("watch.pin.dir=pins",)}, "per log directory (2 in total)"),
        ({"state": "s", "kafka_config": "nowhere"}, "cannot read the file"),
    ],
)
def test_invalid_watch_settings_are_rejected(tmp_path: Path, more: dict[str, object], expected: str) -> None:
    server = None if "kafka_config" in more else SERVER
    assert any(expected in line for line in problems(tmp_path, server, **more))


def test_bootstrap_address_is_chosen_from_server_properties() -> None:
    assert parse_kafka_config("node.id=1").bootstrap == HostPort("127.0.0.1", 9092)
    both = parse_kafka_config("listeners=SSL://a:1,PLAINTEXT://b:2")
    assert (both.bootstrap, both.security_protocol) == (HostPort("b", 2), "PLAINTEXT")
    assert parse_kafka_config("listeners=C://:1\ncontroller.listener.names=C").bootstrap is None
    for wrong in ("node.id=x", "listeners=:9092", "listeners=A://b"):
        with pytest.raises(ValueError, match=r"."):
            parse_kafka_config(wrong)
