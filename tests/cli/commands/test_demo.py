"""The demo detects wrong records and reports why the daemon did not start."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.cli.commands.demo_traffic import RECORD_BYTES, ReadCounts, TrafficFailed, check_record, value_of


@dataclass
class FakeMessage:
    """A fake confluent-kafka Message."""

    n: int
    at: int
    payload: bytes | None = None

    def error(self) -> None:
        return None

    def partition(self) -> int:
        return 2

    def offset(self) -> int:
        return self.at

    def key(self) -> bytes:
        return str(self.n).encode()

    def value(self) -> bytes:
        return value_of(self.n) if self.payload is None else self.payload


def test_record_values_are_distinct_and_of_fixed_size() -> None:
    values = {value_of(n) for n in range(5000)}
    assert len(values) == 5000
    assert {len(value) for value in values} == {RECORD_BYTES}


def test_valid_records_are_counted_by_tier() -> None:
    counts = ReadCounts()
    for offset in range(3):
        check_record(FakeMessage(offset * 4 + 2, offset), counts, {2: 2})
    assert (counts.remote_records, counts.local_records) == (2, 1)
    assert counts.remote_bytes == 2 * RECORD_BYTES


@pytest.mark.parametrize(
    "wrong",
    [
        FakeMessage(6, 0),  # another record
        FakeMessage(6, 1),  # a gap
        FakeMessage(2, 0, b"\1" + value_of(2)[1:]),
        FakeMessage(2, 0, value_of(2)[:-1]),
        FakeMessage(2, 0, b""),
    ],
)
def test_wrong_record_is_detected(wrong: FakeMessage) -> None:
    with pytest.raises(TrafficFailed, match="expected the record sent at offset 0"):
        check_record(wrong, ReadCounts(), {2: 0})


def test_duplicate_record_is_detected() -> None:
    counts = ReadCounts()
    check_record(FakeMessage(2, 0), counts, {2: 0})
    with pytest.raises(TrafficFailed):
        check_record(FakeMessage(2, 0), counts, {2: 0})


def test_nonempty_directory_is_rejected(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "mine").touch()
    result = tierd(capsys, "demo", "--dir", tmp_path)
    assert result.code == 2
    assert "is not empty" in result.err
