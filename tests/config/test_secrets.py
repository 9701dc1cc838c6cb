"""A secret in the wrong place is never printed."""

import pytest

from kit.harnesses.cli import tierd

SECRET = "wJalr/XUtn+FEMI"
TOML = [
    f'remote.s3.secret_access_key = "{SECRET}"',
    f'[remote.s3]\npassword = ["{SECRET}"]',
    f'[defaults]\n"remote.s3.secret.access.key" = "{SECRET}"',
    f'[topics.orders]\nsecret = "{SECRET}"',
    f'remote.url = "s3://KEY:{SECRET}@archive/k/"',
    f'remote.url = "s3://{SECRET.replace("/", "")}@archive/k/"',
    f'remote.url = "S3://KEY:{SECRET}@archive/k/"',
    f'remote.url = "https://KEY:{SECRET}@s3.example.org/archive"',
    f'remote.s3.proxy = "user:{SECRET}@proxy:3128"',
    f'remote.s3.proxy = "http://user:{SECRET}@proxy:3128"',
]
SETS = [
    f"remote.s3.secret_access_key={SECRET}",
    f"remote.s3.secret.access.key:{SECRET}",
    f"remote.s3.secret.access.key {SECRET}==",
    f"defaults.secret={SECRET}",
    f"topics.orders.secret={SECRET}",
    f"={SECRET}",
]


def assert_not_printed(ended, code):
    assert ended.code == code, ended
    assert [part for part in ("wJalr", "FEMI") if part in ended.out + ended.err] == []


@pytest.mark.parametrize("output", [(), ("--json",)])
@pytest.mark.parametrize("text", TOML)
def test_misplaced_secret_in_the_file_is_refused_without_its_value(text, output, tmp_path, capsys):
    (tmp_path / "tierd.toml").write_text(f'data = "data"\n{text}\n')
    assert_not_printed(tierd(capsys, "config", "check", "-c", tmp_path / "tierd.toml", *output), 2)


@pytest.mark.parametrize("text", SETS)
def test_misplaced_secret_on_the_command_line_is_refused_without_its_value(text, tmp_path, capsys):
    assert_not_printed(tierd(capsys, "config", "show", "--data", tmp_path, "--set", text), 2)


def test_credentials_in_the_bucket_url_are_refused_with_the_remedy(capsys):
    ended = tierd(capsys, "verify", "--remote", f"s3://KEY:{SECRET}@archive/k/")
    assert_not_printed(ended, 2)
    assert "remote.s3.secret.access.key" in ended.err


def test_credentials_in_the_endpoint_are_dropped(tmp_path, capsys):
    ended = tierd(capsys, "config", "show", "--data", tmp_path, f"--set=remote.s3.endpoint=http://KEY:{SECRET}@h:9000")
    assert_not_printed(ended, 0)
    assert "http://h:9000" in ended.out


@pytest.mark.parametrize("url", ["s3://archive/team@example.org/", "s3://archive/a:b@c/", "file:/mnt/a:b@c"])
def test_at_sign_in_a_prefix_or_path_is_allowed(url, tmp_path, capsys):
    ended = tierd(capsys, "config", "show", "--data", tmp_path, f"--set=remote.url={url}")
    assert (ended.code, url in ended.out) == (0, True)
