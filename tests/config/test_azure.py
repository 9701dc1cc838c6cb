"""`az://` URLs, the account setting, and how commands get the account and the credentials. Nothing connects."""

import sys

import pytest

from kit.harnesses.cli import tierd
from tierd.cli.common.options import select_variables
from tierd.config.bucket import read_account_url
from tierd.config.model import RemoteSettings
from tierd.daemon.remote_binding import StoredRemote

ADVICE = "write az://box/logs/ and set remote.azure.account.url=https://acct.blob.core.windows.net"
SAS = "sv=2026-02-06&sp=rl&sig=hunter2"
LOCAL = "http://127.0.0.1:1/acct"


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("remote.url=https://acct.blob.core.windows.net/box/logs", ADVICE),
        ("remote.url=abfss://box@acct.dfs.core.windows.net/logs/", ADVICE),
        ("remote.url=wasbs://box@acct.blob.core.windows.net/logs", ADVICE),
        (f"remote.url=https://acct.blob.core.windows.net/box/logs?{SAS}", f"{ADVICE}; a SAS token belongs in"),
        (f"remote.url=az://box/logs/?{SAS}", "belongs in AZURE_STORAGE_SAS_TOKEN"),
        ("remote.url=az://acct.blob.core.windows.net/box/", "the account belongs in remote.azure.account.url"),
        ("remote.url=https://portal.azure.com/#view/x", "Azure portal: write az://"),
        ("remote.url=az://box/../other/", "ends with a period"),
        ("remote.url=AccountName=acct;AccountKey=hunter2==", "not a bucket URL"),
        (f"remote.azure.account.url=https://acct.blob.core.windows.net/?{SAS}", "belongs in AZURE_STORAGE_SAS_TOKEN"),
        ("remote.azure.account.url=https://acct.blob.core.windows.net/box", "the container belongs in remote.url"),
        (f"remote.azure.account.url=BlobEndpoint=https://a/;SharedAccessSignature={SAS}", "must be http or https"),
    ],
)
def test_wrong_location_gets_the_remedy_without_its_secret(setting, expected, capsys, tmp_path):
    ended = tierd(capsys, "config", "check", "--data", tmp_path / "data", "--set", setting)
    assert (ended.code, expected in ended.out + ended.err) == (2, True), ended
    assert "hunter2" not in ended.out + ended.err


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "set remote.azure.account.url or AZURE_STORAGE_CONNECTION_STRING"),
        ({"ACCOUNT": "Not A Name"}, "3 to 24 lowercase"),
        ({"SERVICE_ENDPOINT": f"{LOCAL}?{SAS}"}, "belongs in AZURE_STORAGE_SAS_TOKEN"),
        ({"SERVICE_ENDPOINT": LOCAL}, "without TLS"),
        ({"SERVICE_ENDPOINT": LOCAL, "SAS_TOKEN": "sv=hunter2"}, "quote it in a shell"),
        ({"SERVICE_ENDPOINT": LOCAL, "SAS_TOKEN": f"{LOCAL}/hunter2"}, "no usable key or SAS token"),
    ],
)
def test_unusable_environment_is_a_usage_error(variables, expected, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "azure.identity", None)  # a mistake here must not reach the default chain
    for name, value in variables.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    ended = tierd(capsys, "ls", "--remote", "az://box/")
    assert (ended.code, expected in ended.err, "hunter2" in ended.err) == (2, True, False), ended


def test_sas_url_names_the_account():
    account = "https://acct.blob.core.windows.net"
    assert read_account_url({"AZURE_STORAGE_SAS_TOKEN": f'"{account}/box?{SAS}"'}) == account


def test_missing_extra_is_named(capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "azure.storage.blob", None)
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"BlobEndpoint={LOCAL}")
    ended = tierd(capsys, "ls", "--remote", "az://box/")
    assert (ended.code, "extra `azure`: pip install" in ended.err) == (2, True), ended


def test_s3_settings_are_reported_as_ignored(capsys, tmp_path):
    words = ("config", "check", "--data", tmp_path / "data", "--remote", "az://box/", "--set=remote.s3.sse.mode=AES256")
    ended = tierd(capsys, *words)
    assert "do not apply to an az:// bucket" in ended.out + ended.err


def test_environment_file_does_not_mix_credentials():
    file = {"AZURE_STORAGE_CONNECTION_STRING": "a", "AZURE_TENANT_ID": "b", "AWS_PROFILE": "c"}
    assert select_variables(file, {}) == file
    assert set(select_variables(file, {"AZURE_STORAGE_SAS_TOKEN": "d"})) == {"AZURE_TENANT_ID", "AWS_PROFILE"}


@pytest.mark.parametrize(
    ("configured", "variables", "expected"),
    [
        ({}, {}, "https://inherited"),
        ({}, {"AZURE_STORAGE_ACCOUNT": "acct"}, None),
        ({"account_url": LOCAL}, {"AZURE_STORAGE_ACCOUNT": "acct"}, LOCAL),
        ({"account_url": LOCAL}, {"AZURE_STORAGE_CONNECTION_STRING": "a"}, None),
    ],
)
def test_precedence_of_the_stored_account(configured, variables, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    stored = StoredRemote("az://box/", configured, {"account_url": "https://inherited"})
    assert stored.apply(RemoteSettings()).azure.account_url == expected
