"""The startup summary of the settings, and its warnings."""

from pathlib import Path

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.serving import explain, explain_adopted, find_warnings


def summary(*sets: str, remote: str | None = "file:/archive") -> list[str]:
    return explain(_settings(*sets, remote=remote))


def _settings(*sets: str, remote: str | None = "file:/archive") -> Settings:
    return load(CommandLineOptions(data=(Path("/d"),), state=Path("/s"), remote=remote, sets=sets))


def test_default_summary_has_unlimited_remote_retention() -> None:
    assert summary() == [
        "data: /d; state: /s",
        "bucket: file:/archive; a segment is uploaded when it rolls, at 1GiB or after 1h",
        "write-ahead log: new records are uploaded every 5s",
        "local retention: 1d (only uploaded segments are evicted)",
        "remote retention: unlimited",
    ]


def test_summary_without_a_bucket() -> None:
    assert summary(remote=None) == [
        "data: /d; state: /s",
        "bucket: none (see --remote); all data stays on the local disk",
        "retention: unlimited",
    ]


def test_summary_of_adopted_topics() -> None:
    assert (
        explain_adopted(_settings())
        == "topics adopted from Kafka: local retention: unlimited; remote retention: unlimited"
    )


@pytest.mark.parametrize(
    ("url", "cautioned"),
    [("s3://b/x", True), ("s3://b/x/y", True), ("s3://b/x/", False), ("s3://b/", False), ("s3://b", False)],
)
def test_warns_about_a_prefix_without_trailing_slash(url: str, cautioned: bool) -> None:
    assert [f'write "{url}/"' in line for line in find_warnings(_settings(remote=url))] == [True] * cautioned
    assert not find_warnings(_settings(remote="file:/archive"))


def test_warns_about_cleartext_passwords() -> None:
    sets = ("listener.security.protocol=SASL_PLAINTEXT", "listener.sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256")
    (line,) = find_warnings(_settings(*sets, "listener.address=h:1"))
    assert line == "listener SASL_PLAINTEXT: PLAIN sends passwords over the network unencrypted; use SASL_SSL"
    assert not find_warnings(_settings(*sets))


@pytest.mark.parametrize(
    ("sets", "line"),
    [
        (
            ["retention.ms=7d", "retention.bytes=1GiB"],
            "remote retention: 7d or 1GiB per partition (objects are deleted 1d later)",
        ),
        (["retention.ms=2h"], "local retention: 2h (only"),
        (["local.retention.ms=-1"], "local retention: unlimited"),
        (["cleanup.policy=compact"], "remote retention: unlimited (cleanup.policy=compact)"),
        (["remote.storage.enable=false"], "only topics with remote.storage.enable=true are uploaded"),
        (
            ["topics.t.retention.ms=30d"],
            "topic t: local retention: 1d (only uploaded segments are evicted); remote retention: 30d",
        ),
    ],
)
def test_summary_shows_each_retention_limit(sets: list[str], line: str) -> None:
    assert any(line in actual for actual in summary(*sets))


@pytest.mark.parametrize(
    ("sets", "expected"),
    [
        (("authorizer.enable=true",), "no client can create the first ACL"),
        (("authorizer.enable=true", "super.users=User:a;User:ANONYMOUS"), "unauthenticated clients may"),
        (("authorizer.enable=true", "super.users=User:a"), None),
        (("authorizer.enable=true", "allow.everyone.if.no.acl.found=true"), None),
    ],
)
def test_warns_about_ineffective_authorizer_settings(sets: tuple[str, ...], expected: str | None) -> None:
    warnings = find_warnings(_settings(*sets))
    assert len(warnings) == (expected is not None)
    assert expected is None or expected in warnings[0]
