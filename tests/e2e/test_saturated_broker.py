"""Background work progresses while producers keep the broker busy on the daemon's only core."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

import pytest
from confluent_kafka import Producer

from bench.live.raw_clients import saturate
from kit.harnesses import daemon_ops
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def list_nice_values(pid):
    found = set()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):  # the thread has exited
            found.add(os.getpriority(os.PRIO_PROCESS, int(task.name)))
    return found


def test_cuts_acknowledgments_and_uploads_continue(tmp_path):
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", "--set=remote.wal.interval.ms=200") as daemon:
        daemon_ops.create(daemon, "load", segment_bytes=str(1 << 20), local_retention_bytes="1")
        daemon_ops.create(daemon, "durable", tierd_acks_durability="bucket")
        (tierer,) = daemon.tierer_pids()
        for pid in (daemon.pid, tierer):
            os.sched_setaffinity(pid, {min(os.sched_getaffinity(0))})
        stopped, errors = Event(), []
        with ThreadPoolExecutor(1) as thread:
            load = thread.submit(saturate, stopped.is_set, daemon.address, "load", 1)
            try:
                daemon_ops.until("a segment is uploaded", lambda: daemon.partition("load")["copied_to"])
                producer = Producer({"bootstrap.servers": daemon.address})
                for _ in range(5):
                    producer.produce("durable", b"record", on_delivery=lambda error, _: errors.append(error))
                    assert producer.flush(30) == 0
                nice_values = list_nice_values(tierer)
            finally:
                stopped.set()
        assert (errors, load.result() > 0) == ([None] * 5, True)
        assert min(nice_values) == os.getpriority(os.PRIO_PROCESS, daemon.pid) < max(nice_values)
