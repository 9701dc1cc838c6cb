"""The process that holds Kafka's credentials while it reads group offsets."""

import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from confluent_kafka import KafkaError

from tierd.kafka_client import group_offset_client

PR_GET_DUMPABLE = 3
DUMPABLE_PROGRAM = f"""
import ctypes
from tierd.kafka_client import group_offset_client

def print_dumpable(*_):
    print(ctypes.CDLL(None).prctl({PR_GET_DUMPABLE}), flush=True)
    return {{}}

group_offset_client._read_offsets = print_dumpable
group_offset_client._serve()
"""


@contextmanager
def start_with_request(program):
    """Yield the process, and the socket of its parent."""
    ours, theirs = socket.socketpair()
    with ours, subprocess.Popen([sys.executable, "-c", program], stdin=theirs, stdout=subprocess.PIPE) as process:
        theirs.close()
        ours.sendall(b'[{"bootstrap.servers": "127.0.0.1:1"}, 60]\n[["g"], null]\n')
        try:
            yield process, ours
        finally:
            process.kill()


def test_process_cannot_dump_core():
    with start_with_request(DUMPABLE_PROGRAM) as (process, _):
        assert process.stdout.readline() == b"0\n"


HANGING_PROGRAM = """
import threading
from tierd.kafka_client import group_offset_client

def hang(*_):
    threading.Event().wait()

def read_offsets(*_):
    print(flush=True)
    return {step}

group_offset_client._read_offsets = read_offsets
group_offset_client.KafkaAdmin.__del__ = hang
group_offset_client._serve()
"""


@pytest.mark.parametrize("step", ["hang()", "{}"], ids=["in a request", "in the destructor"])
def test_process_exits_with_its_parent_although_librdkafka_hangs(step):
    with start_with_request(HANGING_PROGRAM.format(step=step)) as (process, parent):
        process.stdout.readline()
        parent.close()
        assert process.wait(10) == 0


ASSERTING_PROGRAM = """
import os
from tierd.kafka_client import group_offset_client

def fail_assertion(*_):
    os.write(2, b"*** rdkafka_queue.h:1: assert ***")
    os.abort()

group_offset_client._read_offsets = fail_assertion
group_offset_client._serve()
"""


def test_assertion_of_librdkafka_counts_as_a_coordinator_change_and_is_not_printed(monkeypatch, capfd):
    monkeypatch.setattr(group_offset_client, "_COMMAND", (sys.executable, "-c", ASSERTING_PROGRAM))
    found = group_offset_client.GroupOffsetClient({"bootstrap.servers": "127.0.0.1:1"}, 60).fetch(["g"])
    assert (found["g"].code(), capfd.readouterr().err) == (KafkaError.NOT_COORDINATOR, "")
