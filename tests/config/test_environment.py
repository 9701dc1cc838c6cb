"""Settings from TIERD_* variables."""

import json
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load_report
from tierd.config.toml_file import variable_name
from tierd.config.topic_definitions import BY_NAME
from tierd.config.unknown_names import FIELDS


def report(variables: dict[str, str], **options):
    return load_report(CommandLineOptions(environment={"TIERD_DATA": "/d", **variables}, **options))


def test_every_setting_has_a_variable_of_its_own():
    paths = (*FIELDS, *BY_NAME)
    assert len({variable_name(path) for path in paths}) == len(paths)
    for path in paths:
        sources = report({variable_name(path): "1"}).sources
        assert sources[f"defaults.{path}" if path in BY_NAME else path] == f"environment {variable_name(path)}"


@pytest.mark.parametrize("name", ["TIERD_DISK_EVICT_BYTES", "TIERD_TIERD_DISK_EVICT_BYTES"])
def test_tierd_prefix_of_a_setting_is_optional(name):
    assert report({name: "1GiB"}).require_settings().disk_evict_bytes == 2**30


def test_flags_override_the_file_which_overrides_the_environment(tmp_path):
    file = tmp_path / "tierd.toml"
    file.write_text('num.partitions = 2\n[defaults]\nretention.ms = "2h"')
    variables = {"TIERD_NUM_PARTITIONS": "1", "TIERD_RETENTION_MS": "1h"}
    layers = [{}, {"config": file}, {"config": file, "sets": ("num.partitions=3", "retention.ms=3h")}]
    for expected, options in enumerate(layers, 1):
        settings = report(variables, **options).require_settings()
        assert settings.num_partitions == expected
        assert settings.topic_defaults.resolve("t").retention_ms == expected * 3_600_000


def test_named_listeners_and_client_properties():
    settings = report(
        {
            "TIERD_LISTENERS_MY_APP_ADDRESS": "127.0.0.1:9093",
            "TIERD_WATCH_CLIENT_SASL_PASSWORD": "hush",
            "TIERD_WATCH_CLIENT_LOG__LEVEL": "3",
        }
    ).require_settings()
    assert settings.listeners["MY_APP"].port == 9093
    assert settings.watch.client.values == {"sasl.password": "hush", "log_level": "3"}


def test_data_of_the_environment_yields_to_other_modes():
    common = {"remote": "file:/b", "state": Path("/s")}
    assert report({}, mode="archive", **common).problems == ()
    watch = report({}, mode="watch", node_id=1, bootstrap=":9092", sets=("watch.log.dirs=/k",), **common)
    assert watch.require_settings().watch.log_dirs == (Path("/k"),)


def test_unrelated_and_empty_variables_are_ignored_silently():
    names = "PORT SERVICE_HOST SERVICE_PORT HTTP_PORT PORT_9092_TCP PORT_9092_TCP_ADDR DATA_PORT SERVICE_PORT_KAFKA"
    names += " WATCH_CLIENT_SERVICE_HOST VERSION HOME NAME USER IMAGE KAFKA_HOME KILL_POINT CONFIG"
    variables = {f"TIERD_{name}": "tcp://10.0.0.1:9092" for name in names.split()}
    found = report(variables | {"TIERD_NUM_PARTITIONS": "", "TIERD_NUM_PARTITION": ""})
    assert (found.settings, found.warnings) == (report({}).settings, ())


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("TIERD_NUM_PARTITION", "did you mean TIERD_NUM_PARTITIONS?"),
        ("tierd_num_partitions", "did you mean TIERD_NUM_PARTITIONS?"),
        ("TIERD_REMOTE_S3_SECRET_KEY", "did you mean TIERD_REMOTE_S3_SECRET_ACCESS_KEY?"),
        ("TIERD_LOG_RETENTION_HOURS", "did you mean TIERD_RETENTION_MS? It takes a unit"),
        ("TIERD_DATA_DIR", "did you mean TIERD_DATA?"),
        ("TIERD_REMOTE", "did you mean TIERD_REMOTE_URL?"),
        ("TIERD_CONFIG_FILE", "did you mean TIERD_CONFIG?"),
        ("TIERD_ZOOKEEPER_CONNECT", "has no equivalent"),
    ],
)
def test_near_miss_is_a_warning_without_the_value(name, hint):
    found = report({name: "hush"})
    (warning,) = found.warnings
    assert found.problems == ()
    assert (name in warning, hint in warning, "hush" in warning) == (True, True, False)


@pytest.mark.parametrize(
    "variables",
    [
        {"TIERD_NUM_PARTITIONS": "many"},
        {"TIERD_RETENTION_MS": "soon"},
        {"TIERD_LISTENER_ADDRESS": "192.0.2.1:9092"},
        {"TIERD_LISTENERS_A_ADDRESS": "nowhere:x"},
        {"TIERD_REMOTE_URL": "s3://key:hush@bucket/"},
        {"TIERD_LOCAL_RETENTION_MS": "2d", "TIERD_RETENTION_MS": "1d"},
    ],
)
def test_invalid_value_names_its_variable(variables):
    (problem,) = report(variables).problems
    assert all(name in str(problem) for name in variables)
    assert "hush" not in str(problem)


def test_invalid_flag_is_not_blamed_on_the_variable_that_it_overrides():
    (problem,) = report({"TIERD_NUM_PARTITIONS": "3"}, sets=("num.partitions=0",)).problems
    assert problem.variable is None


def test_show_gives_each_source_and_no_secret(capsys, monkeypatch, tmp_path):
    (tmp_path / "t.toml").write_text('data = ["a", "b"]\nnode.id = 1')
    secrets = ("REMOTE_S3_SECRET_ACCESS_KEY", "WATCH_CLIENT_SASL_PASSWORD", "WATCH_CLIENT_SASL_OAUTHBEARER_CONFIG")
    for name, value in {"NUM_PARTITIONS": "6", "RETENTION_MS": "7d", **dict.fromkeys(secrets, "hush")}.items():
        monkeypatch.setenv(f"TIERD_{name}", value)
    show = ("config", "show", "-c", tmp_path / "t.toml", "--state", tmp_path / "s", "--set", "topics.t.flush.ms=5")
    rows = json.loads(tierd(capsys, *show, "--json", "--sources").out)
    expected = {
        "node.id": "file",
        "state": "--state",
        "num.partitions": "environment TIERD_NUM_PARTITIONS",
        "defaults.retention.ms": "environment TIERD_RETENTION_MS",
        'topics."t".flush.ms': "--set",
    }
    assert {path: rows[path]["source"] for path in expected} == expected
    plain = json.loads(tierd(capsys, *show, "--json").out)
    assert plain["data.dirs"] == [str(tmp_path / "a"), str(tmp_path / "b")]
    assert isinstance(plain["data"], str)
    text = tierd(capsys, *show, "--effective").out
    assert "= 6   # environment TIERD_NUM_PARTITIONS" in text
    assert "hush" not in text + str(rows)


@pytest.mark.parametrize("mode", [{}, {"mode": "watch", "remote": "file:/b", "node_id": 1, "bootstrap": ":9092"}])
def test_state_variable_does_not_replace_the_state_directory_of_an_existing_installation(tmp_path, mode):
    options = CommandLineOptions(data=(Path("d"),), environment={"TIERD_STATE": "started"}, **mode)
    assert load_report(options, base=tmp_path).require_settings().state_dir == tmp_path / "started"
    for name in ("d.tierd", "started"):  # the variable applies again once the directory is copied there
        (tmp_path / name).mkdir()
        (tmp_path / name / "registry.sqlite").touch()
        found = load_report(options, base=tmp_path)
        assert found.require_settings().state_dir == tmp_path / name
        assert ["TIERD_STATE is ignored" in line for line in found.warnings] == [True] * (name == "d.tierd")


def test_data_variable_yields_to_the_log_directories_of_a_given_kafka_configuration(tmp_path):
    (file := tmp_path / "server.properties").write_text("node.id=1\nlog.dirs=/k")
    common = {"mode": "watch", "remote": "file:/b"}
    assert report({}, kafka_config=file, **common).require_settings().watch.log_dirs == (Path("/k"),)
    assert report({"TIERD_WATCH_KAFKA_CONFIG": str(file)}, **common).require_settings().watch.log_dirs == (Path("/d"),)
