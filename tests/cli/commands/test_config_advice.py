"""The advice that `tierd config check` gives for common mistakes."""

import pytest

from kit.harnesses.cli import tierd


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("-c server.properties", "--kafka-config"),
        ("--set num.partitions=2", "-c FILE or TIERD_CONFIG"),
        ("--data d --set listener.address=localhost:9092,localhost:9093", "[listeners.NAME]"),
    ],
)
def test_remedies(capsys, tmp_path, monkeypatch, words, advice):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "server.properties").write_text("log.dirs=/var/lib/kafka\n")
    assert advice in tierd(capsys, "config", "check", *words.split()).err
