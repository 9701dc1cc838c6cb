"""Credentials from every source are refreshed while requests continue. The providers are fakes on the loopback."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.fakes import aws_credentials
from kit.fakes.aws_credentials import BODY, FakeCredentialServer
from kit.fakes.clock import FakeClock
from tierd.base.clock import Clock
from tierd.remote.errors import AccessRefused
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.credential_reloader import MIN_RELOAD_INTERVAL_MS
from tierd.remote.stores.s3.store import S3Store

QUICK = RetryPolicy(tries=2, first_ms=1, longest_ms=2)


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FakeCredentialServer]:
    """A fake credential provider and S3 server. This machine's own AWS configuration is hidden."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with aws_credentials.running() as running:
        yield running


@pytest.fixture
def instance(provider: FakeCredentialServer, monkeypatch: pytest.MonkeyPatch) -> FakeCredentialServer:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", provider.url)
    return provider


def store_at(provider: FakeCredentialServer, clock: Clock, profile: str | None = None) -> S3Store:
    options = S3Options(endpoint=provider.url, region="us-east-1", path_style=True, profile=profile, timeout_ms=10_000)
    return S3Store("b", options, clock=clock, policy=QUICK)


def test_instance_credentials_are_reloaded_when_refused(instance: FakeCredentialServer) -> None:
    """The provider returns the same credentials until shortly before they expire, so the refusal is the signal."""
    instance.ttl_s = 1_000  # botocore itself refreshes credentials with less than 5 to 15 minutes left
    store = store_at(instance, FakeClock())
    assert [store.get("k") for _ in range(4)] == [BODY] * 4
    assert len(set(instance.used)) == 1
    instance.revoke()
    assert [store.get("k") for _ in range(4)] == [BODY] * 4
    assert len(set(instance.used)) == 2
    assert instance.refused == 1
    store.close()


def test_reload_of_revoked_instance_credentials_is_rate_limited(instance: FakeCredentialServer) -> None:
    clock = FakeClock()
    instance.ttl_s = 6 * 3600
    store = store_at(instance, clock)
    store.get("k")
    instance.revoke()
    assert store.get("k") == BODY
    assert instance.refused == 1
    instance.revoke()
    with pytest.raises(AccessRefused, match="ExpiredToken"):
        store.get("k")
    clock.advance(MIN_RELOAD_INTERVAL_MS)
    assert store.get("k") == BODY
    store.close()


def test_recovers_when_instance_metadata_was_unavailable_at_startup(instance: FakeCredentialServer) -> None:
    clock = FakeClock()
    instance.unavailable = True
    store = store_at(instance, clock)
    with pytest.raises(AccessRefused, match="credentials"):
        store.get("k")
    instance.unavailable = False
    with pytest.raises(AccessRefused, match="credentials"):
        store.get("k")
    clock.advance(MIN_RELOAD_INTERVAL_MS)
    assert store.get("k") == BODY
    store.close()


def test_replaced_web_identity_token_is_used(
    provider: FakeCredentialServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(provider.token)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(file))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/r")
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", provider.url)
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    store = store_at(provider, FakeClock())
    assert store.get("k") == BODY
    provider.token = "second"
    file.write_text("second")
    assert store.get("k") == BODY
    assert len(set(provider.used)) == 2
    assert provider.refused == 0
    store.close()


def test_container_credentials_are_refreshed(
    provider: FakeCredentialServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(provider.token)
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{provider.url}/container")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(file))
    store = store_at(provider, FakeClock())
    assert [store.get("k") for _ in range(3)] == [BODY] * 3
    assert len(set(provider.used)) == 3
    store.close()


def test_profile_and_environment_credentials_are_used(
    provider: FakeCredentialServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    first = provider.issue()
    lines = [
        "[archive]",
        f"aws_access_key_id = {first['AccessKeyId']}",
        f"aws_secret_access_key = {first['SecretAccessKey']}",
        f"aws_session_token = {first['Token']}",
    ]
    (tmp_path / "credentials").write_text("\n".join(lines))
    store = store_at(provider, FakeClock(), profile="archive")
    assert store.get("k") == BODY
    store.close()
    second = provider.issue()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", second["AccessKeyId"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", second["SecretAccessKey"])
    monkeypatch.setenv("AWS_SESSION_TOKEN", second["Token"])
    store = store_at(provider, FakeClock())
    assert store.get("k") == BODY
    assert provider.used == [first["AccessKeyId"], second["AccessKeyId"]]
    store.close()
