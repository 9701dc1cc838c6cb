"""Commands read the environment file that belongs to their configuration file."""

import os
import socket

import pytest

from kit.harnesses.cli import tierd
from kit.marks import needs_root
from tierd.cli.common.options import MAX_BYTES, parse_environment_file, select_variables


@pytest.fixture
def show(capsys, tmp_path):
    (tmp_path / "tierd.toml").write_text('data = "data"\n')
    (tmp_path / "tierd.env").write_text("TIERD_NUM_PARTITIONS=7\n")
    return lambda: tierd(capsys, "config", "show", "-c", tmp_path / "tierd.toml")


def squeezed(text):
    return " ".join(text.split())


def test_syntax_is_that_of_systemd():
    text = '#A=1\n ;B=2\nC = a b \r\nD=\'x $y\\\'\nE="a\\"b\\n\nc"\nF=a\\\nb\nexport G=1\nH=\nI=a#b\n'
    assert parse_environment_file(text) == {"C": "a b", "D": "x $y\\", "E": 'a"b\\n\nc', "F": "ab", "H": "", "I": "a#b"}


def test_only_variables_for_tierd_apply_and_credentials_are_not_mixed():
    file = dict.fromkeys(["AWS_SESSION_TOKEN", "AWS_REGION", "https_proxy", "LD_PRELOAD", "TIERD_CONFIG"], "x")
    assert set(select_variables(file, {"https_proxy": "y"})) == {"AWS_SESSION_TOKEN", "AWS_REGION"}
    assert set(select_variables(file, {"AWS_ACCESS_KEY_ID": "y"})) == {"AWS_REGION", "https_proxy"}
    azure = dict.fromkeys(["AZURE_STORAGE_SAS_TOKEN", "REQUESTS_CA_BUNDLE"], "x")
    assert select_variables(azure, {}) == azure
    assert set(select_variables(azure, {"AZURE_STORAGE_CONNECTION_STRING": "y"})) == {"REQUESTS_CA_BUNDLE"}


@pytest.mark.parametrize("name", ["AWS_DEFAULT_PROFILE", "AWS_WEB_IDENTITY_TOKEN_FILE"])
def test_callers_profile_or_role_takes_precedence(name):
    assert select_variables({"AWS_ACCESS_KEY_ID": "x"}, {name: "y"}) == {}


def test_variables_apply_during_the_command_unless_the_caller_sets_them(show, monkeypatch):
    assert "num.partitions = 7" in squeezed(show().out)
    assert "TIERD_NUM_PARTITIONS" not in os.environ
    monkeypatch.setenv("TIERD_NUM_PARTITIONS", "8")
    assert "num.partitions = 8" in squeezed(show().out)


def test_oversized_file_is_ignored(show, tmp_path, monkeypatch):
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    os.truncate(tmp_path / "tierd.env", MAX_BYTES + 1)
    assert "larger than the limit" in show().err


@needs_root
def test_file_of_another_user_is_ignored(show, tmp_path, monkeypatch):
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    os.chown(tmp_path / "tierd.env", 4242, 4242)
    result = show()
    assert "num.partitions = 7" not in squeezed(result.out)
    assert "it belongs to user 4242" in result.err


@pytest.mark.parametrize("words", ["config check", "doctor --dry-run --listen 127.0.0.1:0"])
def test_export_lines_are_reported_without_their_values(show, capsys, tmp_path, words):
    (tmp_path / "tierd.env").write_text("A='x\nexport B=1'\n#export C=1\nexport AWS_SECRET_ACCESS_KEY=hush\n")
    result = tierd(capsys, *words.split(), "-c", tmp_path / "tierd.toml")
    (line,) = [line for line in (result.out + result.err).splitlines() if "`export`" in line]
    assert "tierd.env, line 4: AWS_SECRET_ACCESS_KEY is ignored" in line
    assert "hush" not in line


@pytest.mark.parametrize("words", ["ls", "doctor --dry-run --listen 127.0.0.1:0"])
def test_remedy_for_missing_credentials_names_the_file(show, capsys, tmp_path, monkeypatch, words):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE", "BOTO_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / "missing"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with socket.create_server(("127.0.0.1", 0)) as server:
        bucket = f'remote.url = "s3://archive/k/"\nremote.s3.endpoint = "http://127.0.0.1:{server.getsockname()[1]}"'
        (tmp_path / "tierd.toml").write_text(f'data = "data"\n{bucket}')
        result = tierd(capsys, *words.split(), "-c", tmp_path / "tierd.toml")
    (line,) = [line for line in (result.out + result.err).splitlines() if "Unable to locate credentials" in line]
    assert "set AWS_ACCESS_KEY_ID" in line
    assert str(tmp_path / "tierd.env") in line
    assert result.out.count("depends on the credentials check") == words.startswith("doctor")
