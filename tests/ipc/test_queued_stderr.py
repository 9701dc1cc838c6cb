"""Log output is queued up to a limit, and then dropped and counted."""

import json
import os
import subprocess
import sys

import pytest

from tierd.ipc.queued_stderr import QueuedStream


@pytest.mark.parametrize("is_blocking", [True, False])
def test_every_line_is_written_in_order_or_counted(is_blocking):
    reader, writer = os.pipe()
    os.set_blocking(writer, is_blocking)
    stream = QueuedStream(writer, lambda count: f"dropped {count}", max_bytes=10_000)
    for number in range(3000):
        print("x" * 1000, number, file=stream)
    expected = dropped = 0
    with open(reader) as lines:
        while expected < 3000:
            word, number = lines.readline().split()
            if word == "dropped":
                dropped += int(number)
                expected += int(number)
            else:
                assert int(number) == expected
                expected += 1
        assert (expected, dropped > 0, stream.drain(60)) == (3000, True, True)
        print("again", file=stream)
        assert lines.readline() == "again\n"
    print("without a reader", file=stream)
    assert stream.drain(60)
    os.close(writer)


_PROGRAM = """
import logging, sys
from tierd.base.log_output import configure_logging
from tierd.ipc.queued_stderr import queue_stderr
configure_logging("info", "json", "worker")
queue_stderr()
for _ in range(400):
    logging.getLogger("tierd").info("x" * 10_000)
print("logged", flush=True)
sys.stdin.read()
"""


def test_count_of_dropped_lines_has_the_configured_format():
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", _PROGRAM], **pipes) as process:
        assert process.stdout.readline() == b"logged\n"
        notice = next(line for line in map(json.loads, process.stderr) if line["level"] == "warning")
    assert notice["process"] == "worker"
    assert notice["fields"]["lines"] > 0
