"""Without Java or Maven, the Kafka tests are skipped locally and fail in CI."""

import pytest

from kit.servers import kafka


def test_missing_java_skips_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CI", raising=False)
    with pytest.raises(pytest.skip.Exception, match="java is not installed"):
        kafka._require("java")


def test_missing_maven_fails_in_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("CI", "true")
    with pytest.raises(pytest.fail.Exception, match="mvn is not installed"):
        kafka._require("mvn")
