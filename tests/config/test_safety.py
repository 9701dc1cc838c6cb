"""Which listeners a daemon opens, and which of them it refuses."""

from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.validation import Protection, find_refused_listeners
from tierd.kafka_client.client_properties import has_login

SASL = "listeners.IN.address=:9093 listeners.IN.security.protocol=SASL_PLAINTEXT"
OPEN = "listener.allow.anonymous=true"
LOGIN, ACLS = Protection(source_needs_login=True), Protection(source_has_acls=True)
STORED = Protection(has_stored_acls=True)


def load_with(sets, mode="own"):
    place = {"state": Path("/s")} if mode == "archive" else {"data": (Path("/d"),)}
    source = {"bootstrap": "kafka:1", "node_id": 1} if mode in ("mirror", "watch") else {}
    return load(CommandLineOptions(mode=mode, remote="file:/b", sets=tuple(sets.split()), **place, **source))


@pytest.mark.parametrize(
    ("mode", "sets", "names"),
    [
        ("own", "", "PLAINTEXT"),
        ("archive", "", "PLAINTEXT"),
        ("mirror", "", ""),
        ("watch", "", ""),
        ("mirror", OPEN, ""),
        ("mirror", "listener.address=:9092", "PLAINTEXT"),
        ("own", SASL, "IN"),
        ("own", f"{SASL} listener.max.connections=5 listener.sasl.enabled.mechanisms=PLAIN", "IN"),
        ("archive", SASL, "IN"),
        ("own", f"{SASL} listener.address=:9092", "PLAINTEXT IN"),
        ("own", f"{SASL} listener.security.protocol=SASL_PLAINTEXT", "SASL_PLAINTEXT IN"),
        ("own", "listeners.PLAINTEXT.address=:9092", "PLAINTEXT"),
    ],
)
def test_only_requested_listeners_exist(mode, sets, names):
    assert list(load_with(sets, mode).endpoints) == names.split()


@pytest.mark.parametrize(
    ("sets", "protection", "path"),
    [
        ("", Protection(), None),
        ("", LOGIN, "listener.address"),
        ("", ACLS, "listener.address"),
        ("authorizer.enable=true", LOGIN, "listener.address"),  # an ACL for User:* includes User:ANONYMOUS
        (OPEN, LOGIN | ACLS, None),
        (SASL, LOGIN, None),
        (SASL, ACLS, "authorizer.enable"),
        (f"{SASL} authorizer.enable=false", ACLS | STORED, None),
        (f"{SASL} authorizer.enable=true", ACLS | STORED, None),
        (OPEN, STORED, "authorizer.enable"),
        ("super.users=User:a", Protection(), "authorizer.enable"),
        ("super.users=User:a authorizer.enable=false", Protection(), None),
    ],
)
def test_refusal(sets, protection, path):
    refused = find_refused_listeners(load_with(sets), protection)
    assert [refusal.problem.path for refusal in refused.values()] == ([path] if path else [])


@pytest.mark.parametrize("mode", ["own", "archive", "mirror", "watch"])
def test_decrypted_records_are_not_served_anonymously(mode):
    keys = "listener.address=127.0.0.1:9092 remote.encryption.key.files=/k1.pem"
    assert list(find_refused_listeners(load_with(keys, mode), Protection())) == ([] if mode == "own" else ["PLAINTEXT"])
    assert not load_with(f"{keys} {OPEN}", mode).refusals


def test_http_has_its_own_permission():
    refused = load_with(f"http.address=0.0.0.0:1 {OPEN}")
    effects = [refusal.effect for refusal in refused.refusals]
    assert (refused.http.address.port, refused.http.is_refused) == (1, True), "the probes of a container must pass"
    assert effects == ["HTTP serves only the status in /health"]
    allowed = load_with("http.address=0.0.0.0:1 http.allow.anonymous=true")
    assert (allowed.http.address.port, allowed.refusals, allowed.listener.allow_anonymous) == (1, (), False)


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ({}, False),
        ({"security.protocol": "ssl", "ssl.ca.location": "ca"}, False),
        ({"security.protocol": "SSL", "ssl.keystore.location": "store"}, True),
        ({"security.protocol": "sasl_ssl"}, True),
    ],
)
def test_login(properties, expected):
    assert has_login(properties) is expected


@pytest.mark.parametrize("command", ["config check", "init --dir etc"])
def test_commands_refuse_an_anonymous_listener_on_a_cluster_with_a_login(capsys, tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    login = "security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN", "sasl.username=a", "sasl.password=b"
    Path("client.properties").write_text("\n".join(login))
    words = f"{command} --mode mirror --data d --remote file:b --bootstrap :1 --client-config client.properties".split()
    refused = tierd(capsys, *words, "--listen", ":0")
    assert (refused.code, "needs a login" in refused.err) == (2, True)
    assert tierd(capsys, *words).code == 0


def test_listener_with_only_tls_is_told_to_use_sasl():
    tls = "listener.security.protocol=SSL listener.ssl.certificate.location=/c listener.ssl.key.location=/k"
    (refusal,) = find_refused_listeners(load_with(tls), LOGIN).values()
    assert "set listener.security.protocol to SASL_SSL" in refusal.detail
