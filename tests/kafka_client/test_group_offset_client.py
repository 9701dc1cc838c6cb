"""The process that holds Kafka's credentials while it reads group offsets."""

import socket
import subprocess
import sys

from confluent_kafka import KafkaError

from tierd.kafka_client import group_offset_client

PR_GET_DUMPABLE = 3
PROGRAM = f"""
import ctypes
from tierd.kafka_client.group_offset_client import _serve
_serve()
print(ctypes.CDLL(None).prctl({PR_GET_DUMPABLE}))
"""


def test_process_cannot_dump_core():
    ours, theirs = socket.socketpair()
    ours.close()
    with theirs:
        assert subprocess.check_output([sys.executable, "-c", PROGRAM], stdin=theirs.fileno(), text=True) == "0\n"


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
