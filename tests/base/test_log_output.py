"""Log formatting, failure log throttling and exit codes."""

import logging
import sys

import pytest

from tierd.base import log_output
from tierd.base.errors import (
    CorruptFile,
    DiskFull,
    RemoteUnavailable,
    StartRefused,
    TierdError,
    UsageError,
    exit_code_for,
)


def test_log_line_has_message_and_key_value_fields() -> None:
    record = logging.makeLogRecord(
        {
            "name": "tierd.broker",
            "levelname": "INFO",
            "msg": "segment uploaded",
            "created": 0.5,
            "base": 7,
            "why": "a b",
        }
    )
    assert log_output.KeyValueFormatter().format(record) == (
        '1970-01-01T00:00:00.500Z info    broker: segment uploaded base=7 why="a b"'
    )


def test_log_fields_cannot_forge_a_line() -> None:
    record = logging.makeLogRecord({"name": "tierd", "levelname": "INFO", "msg": "x", "client": "a\nb=c", "empty": ""})
    assert log_output.KeyValueFormatter().format(record).endswith('client="a\\nb=c" empty=""')


@pytest.mark.parametrize("nasty", ["\x1b[2J", "a\u2028b", "half\ud800", "a\x85b"])
def test_log_fields_escape_control_characters(nasty: str) -> None:
    line = log_output.KeyValueFormatter().format(logging.makeLogRecord({"name": "tierd", "msg": "x", "user": nasty}))
    assert line.isascii()
    assert line.isprintable()


def test_failure_throttle_counts_without_retaining_the_key() -> None:
    failures, client_text = log_output.FailureLogThrottle(), "x" * (1 << 20)
    before = sys.getrefcount(client_text)
    assert [failures.failed(("host", client_text)) for _ in range(4)] == [1, 2, None, 4]
    assert sys.getrefcount(client_text) == before
    failures.well(("host", client_text))
    assert failures.failed(("host", client_text)) == 1


def test_log_line_includes_the_traceback() -> None:
    try:
        raise ValueError("boom")
    except ValueError:
        record = logging.LogRecord("tierd", logging.ERROR, "f", 1, "died", None, sys.exc_info())
    assert log_output.KeyValueFormatter().format(record).endswith("ValueError: boom")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UsageError("x"), 2),
        (StartRefused("x"), 4),
        (RemoteUnavailable("x"), 5),
        (DiskFull("x"), 1),
        (CorruptFile("x", 0, "y"), 1),
        (TierdError("x"), 1),
    ],
)
def test_every_error_has_its_exit_code(error: TierdError, code: int) -> None:
    assert exit_code_for(error) == code
