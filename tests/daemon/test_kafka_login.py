"""The decisions about changed Kafka credentials. e2e/test_routine_kafka_work.py has them on a real Kafka."""

import asyncio
from types import SimpleNamespace

import pytest

from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import java_password
from kit.fakes.clock import FakeClock
from tierd.base.errors import UsageError
from tierd.base.retry import GRACE_MS
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon import kafka_login
from tierd.kafka_client.client_properties import load_source_properties, normalize_properties
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed

OLD, NEW = "first-secret", "second-secret"


def read_password(properties):
    return normalize_properties(properties).get("sasl.password")


class Rotation:
    def __init__(self, folder):
        self.file, self.clock = folder / "client.properties", FakeClock()
        self.in_kafka, self.in_use, self.logins = OLD, OLD, 0
        self.write(OLD)
        sets = ("mode=mirror", "mirror.bootstrap=127.0.0.1:1", f"mirror.client.config={self.file}")
        settings = load(CommandLineOptions(data=(folder / "data",), remote=f"file:{folder}/bucket", sets=sets))
        properties = load_source_properties(settings.mirror)
        self.monitor = kafka_login.KafkaLoginMonitor(settings, self.clock, properties, self.switch)

    def write(self, password):
        self.file.write_text(java_password("SCRAM-SHA-256", "tierd", password))

    async def switch(self, properties):
        self.in_use = read_password(properties)

    def create_probe(self, properties):
        async def attempt():
            self.logins += 1
            if self.in_kafka is None:
                return RequestFailed("connection refused")
            is_accepted = read_password(properties) == self.in_kafka or "ssl.key.location" in properties
            return None if is_accepted else AuthenticationFailed("invalid credentials")

        return SimpleNamespace(attempt=attempt)

    def check(self, after_ms=0):
        self.clock.advance(after_ms)
        asyncio.run(self.monitor.check())
        return self.monitor.problem and self.monitor.problem.detail

    def reload(self):
        return asyncio.run(self.monitor.reload())


@pytest.fixture
def rotation(tmp_path, monkeypatch):
    rotation = Rotation(tmp_path)
    monkeypatch.setattr(kafka_login, "LoginProbe", rotation.create_probe)
    return rotation


def test_password_that_changes_in_kafka_first(rotation):
    rotation.in_kafka = NEW
    assert rotation.check(GRACE_MS) is None
    problem = rotation.check(GRACE_MS)
    assert problem.startswith("new connections fail: invalid credentials")
    assert problem.endswith(str(rotation.file))
    rotation.write(NEW)
    assert (rotation.check(), rotation.in_use) == (None, NEW)


def test_password_that_changes_in_the_file_first(rotation):
    rotation.write(NEW)
    assert rotation.check() is None
    assert ("a restart would use the new ones" in rotation.check(GRACE_MS), rotation.in_use) == (True, OLD)
    rotation.in_kafka = NEW
    assert (rotation.check(), rotation.in_use) == (None, NEW)


@pytest.mark.parametrize("text", ["", "security.protocol=SASL_PLAINTEXT\n", "sasl.jaas.config=org.apa", None])
def test_half_written_or_missing_file_replaces_nothing(rotation, text):
    rotation.file.unlink()
    if text is not None:
        rotation.file.write_text(text)
    assert (rotation.check(), rotation.in_use) == (None, OLD)


def test_unreachable_cluster_is_no_problem_of_the_login(rotation):
    rotation.in_kafka = None
    assert [rotation.check(GRACE_MS) for _ in range(3)] == [None] * 3


def test_working_login_is_rarely_tested(rotation):
    for _ in range(12):
        rotation.check(5_000)
    assert rotation.logins == 2


def test_reload_refuses_what_kafka_refuses_and_reports_each_change_once(rotation):
    rotation.write(NEW)
    with pytest.raises(UsageError, match="invalid credentials"):
        rotation.reload()
    rotation.in_kafka = NEW
    rotation.check()
    assert str(rotation.reload()) == "mirror.client.config: earlier properties -> current properties"
    assert rotation.reload() is None


def test_reload_reports_no_change_to_credentials_that_have_been_revoked_since(rotation):
    rotation.write(NEW)
    rotation.in_kafka = NEW
    rotation.check()
    rotation.in_kafka = OLD
    with pytest.raises(UsageError, match="invalid credentials"):
        rotation.reload()


def test_reload_tests_the_login_although_no_property_has_changed(rotation):
    """A certificate can expire, or be replaced under the same path."""
    rotation.in_kafka = NEW
    with pytest.raises(UsageError, match="new connections fail: invalid credentials"):
        rotation.reload()
    for rotation.in_kafka in (OLD, None):  # an unreachable cluster refuses nothing
        assert rotation.reload() is None


def test_properties_that_stay_invalid_are_a_problem(rotation):
    rotation.file.write_text("security.protocol=SASL_PLAINTEXT\n")
    assert rotation.check() is None
    assert "a restart would fail" in rotation.check(GRACE_MS)
    rotation.write(OLD)
    assert rotation.check() is None


def test_invalid_renewal_of_a_certificate_fails_a_reload_and_becomes_a_problem(rotation, tmp_path):
    authority = CertificateAuthority(tmp_path / "tls")
    issued = authority.sign("tierd")
    files = {"ca": authority.file, "certificate": issued.certificate, "key": issued.key}
    locations = "".join(f"ssl.{name}.location={path}\n" for name, path in files.items())
    rotation.file.write_text(f"security.protocol=SSL\n{locations}")
    rotation.reload()
    issued.certificate.write_text("not a certificate")
    with pytest.raises(UsageError, match=r"ssl\.certificate\.location"):
        rotation.reload()
    assert rotation.check() is None
    assert "a restart would fail" in rotation.check(GRACE_MS)
    authority.sign("tierd")
    assert (rotation.check(), rotation.reload()) == (None, None)
    issued.key.unlink()
    assert (rotation.check(GRACE_MS), rotation.check(GRACE_MS)) == (None, None)  # like a file of properties
