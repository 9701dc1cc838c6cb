"""Commands that are given no location use TIERD_CONFIG or /etc/tierd/tierd.toml, and all others ignore both."""

import json
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import ImportHarness, write_partition
from kit.harnesses.cli import tierd
from tierd import open_archive
from tierd.base.errors import UsageError
from tierd.config import command_line
from tierd.config.command_line import CommandLineOptions, with_environment
from tierd.config.load import load


@pytest.fixture
def etc(tmp_path, monkeypatch):
    """The default file, which does not exist yet."""
    path = tmp_path / "etc" / "tierd.toml"
    path.parent.mkdir()
    monkeypatch.setattr(command_line, "DEFAULT_CONFIG", path)
    monkeypatch.delenv("TIERD_CONFIG")
    monkeypatch.chdir(tmp_path)
    return path


@pytest.fixture
def bucket_url(capsys, tmp_path):
    importing = ImportHarness(capsys, tmp_path)
    write_partition(importing.source, "t-0", [0, 10, 20])
    (importing.source / "recovery-point-offset-checkpoint").write_text("0\n1\nt 0 20\n")
    assert importing.run("--active")[0] == 0
    return importing.remote


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, "etc"),
        ({"TIERD_CONFIG": "other.toml"}, Path("other.toml")),
        ({"TIERD_CONFIG": ""}, None),
        ({"TIERD_DATA": "d"}, None),
        ({"TIERD_STATE": "s"}, None),
        ({"TIERD_DATA": ""}, "etc"),
        ({"TIERD_NUM_PARTITIONS": "3"}, "etc"),
        ({"TIERD_DATA": "d", "TIERD_CONFIG": "other.toml"}, Path("other.toml")),
    ],
)
def test_environment_selects_the_default_file(etc, environ, expected):
    etc.touch()
    options = CommandLineOptions(sets=("num.partitions=2",), listen=":0")
    assert with_environment(options, environ).config == (etc if expected == "etc" else expected)


@pytest.mark.parametrize(
    "given",
    [
        {"config": Path("mine.toml")},
        {"data": (Path("d"),)},
        {"state": Path("s")},
        {"kafka_config": Path("server.properties")},
        {"remote": "file:b"},
        *(
            {"sets": (f"{path} =x",)}
            for path in ("data", "state", "remote.url", "watch.kafka.config", "watch.log.dirs")
        ),
    ],
)
def test_location_disables_the_default_file(etc, given):
    etc.touch()
    for environ in ({}, {"TIERD_CONFIG": "other.toml"}):
        assert with_environment(CommandLineOptions(**given), environ).config == given.get("config")


def test_absent_default_file_is_skipped(etc, capsys):
    assert "no data directory given" in tierd(capsys, "config", "check").err


def test_missing_tierd_config_is_one_error(etc, capsys, monkeypatch):
    monkeypatch.setenv("TIERD_CONFIG", "absent.toml")
    result = tierd(capsys, "status")
    assert (result.code, result.err.count("\n")) == (2, 1)
    assert "absent.toml: cannot read the file: No such file or directory; TIERD_CONFIG names it" in result.err


def test_default_file_in_a_closed_directory_is_an_error(etc, capsys, monkeypatch):
    def refuse(path, *_arguments, **_keywords):
        raise PermissionError(13, "Permission denied", str(path))

    with monkeypatch.context() as patch:  # file modes would not stop root
        patch.setattr(Path, "lstat", refuse)
        patch.setattr("tierd.config.load.parse_file", refuse)
        result = tierd(capsys, "ls")
    assert result.code == 2
    assert "Permission denied; it is the default file: run this command as the service's user" in result.err


def test_dangling_link_as_default_file_is_an_error(etc, capsys):
    etc.symlink_to("absent")
    assert "it is the default file" in tierd(capsys, "config", "show").err


def test_bucket_commands_use_the_default_file(etc, bucket_url, capsys, tmp_path):
    etc.write_text(f'data = "data"\nstate = "live"\nremote.url = "{bucket_url}"')
    for words in (("ls",), ("cat", "t"), ("verify",), ("export", "t", "--format", "jsonl", "--to", "out")):
        assert tierd(capsys, *words).code == 0, words
    assert str(etc.parent / "live") in tierd(capsys, "config", "reload").err


@pytest.mark.parametrize("source", ["file", "environment"])
def test_restore_does_not_use_the_state_of_the_default_installation(etc, bucket_url, capsys, monkeypatch, source):
    values = {"mode": "archive", "state": str(etc.parent / "live"), "remote.url": bucket_url}
    if source == "file":
        etc.write_text("\n".join(f'{path} = "{value}"' for path, value in values.items()))
    else:
        for path, value in values.items():
            monkeypatch.setenv(f"TIERD_{path.upper().replace('.', '_')}", value)
    assert tierd(capsys, "restore", "--to", "restored").code == 0
    assert Path("restored/t-0").is_dir()
    assert not (etc.parent / "live").exists()


def test_bucket_url_from_the_environment_needs_no_directory(etc, bucket_url, capsys, monkeypatch):
    monkeypatch.setenv("TIERD_REMOTE_URL", bucket_url)
    assert tierd(capsys, "ls").code == 0
    assert json.loads(tierd(capsys, "verify", "--json").out)["partitions"]


def test_library_functions_ignore_the_host(etc, bucket_url, monkeypatch):
    etc.write_text(f'data = "d"\nremote.url = "{bucket_url}"')
    monkeypatch.setenv("TIERD_REMOTE_URL", bucket_url)
    assert load(CommandLineOptions(data=(Path("d"),))).remote.url is None
    with pytest.raises(UsageError, match="no data directory"):
        load(CommandLineOptions())
    with pytest.raises(UsageError, match="no bucket given"):
        open_archive()
