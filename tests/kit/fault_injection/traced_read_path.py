"""The real daemon with scarce descriptors and a tiny read cache, which records the races of its read path.

Run it with `python -m` and `EVENT_FILE ROLE ARGUMENTS`. The role is `broker`, `faulty-broker` or `tierer`. Both
processes append one line to the file for each `Event`.
"""

import os
import random
import runpy
import sys
from collections import Counter
from dataclasses import replace
from enum import StrEnum
from pathlib import Path

from tierd.base import fd_limits
from tierd.storage.view import LogSlice

MODULE = "kit.fault_injection.traced_read_path"
BROKER, FAULTY_BROKER, _TIERER = "broker", "faulty-broker", "tierer"
COMPACTED_TOPIC = "compacted"
_OPEN_SEGMENTS = 16
_CACHE_BYTES = 600_000
_OPEN_CACHE_FILES = 32
_COLD_SHARE = 0.1


class Event(StrEnum):
    SEGMENT_REMOVED = "segments evicted, expired or merged"
    SEGMENT_COMPACTED = "segments replaced by compaction"
    CACHE_FILE_DROPPED = "cache files dropped"
    CACHE_FILE_REPLACED = "cache files downloaded again"
    DESCRIPTOR_REUSED = "descriptor numbers reused for another file"
    COLD_READ = "reads in a thread"
    SEGMENT_DELETED_IN_FLIGHT = "segments deleted while being sent"
    COMPACTED_IN_FLIGHT = "compacted segments replaced or deleted while being sent"
    CACHE_FILE_DELETED_IN_FLIGHT = "cache files deleted while being sent"
    DISCONNECT_IN_FLIGHT = "disconnects with a queued response"


def count_events(path):
    return Counter(Path(path).read_text().splitlines())


def _before(owner, name, hook):
    """Call *hook* with the arguments of each call of a method."""
    method = getattr(owner, name)

    def traced(*arguments, **options):
        hook(*arguments, **options)
        return method(*arguments, **options)

    setattr(owner, name, traced)


def _trace_broker(record, *, is_faulty):
    from tierd.broker.network import sender
    from tierd.broker.network import tls as tls_connection
    from tierd.storage.segment.segment_list import DelayedFileDeleter

    inodes, deleted_at_start = {}, {}

    def on_send(_, reply):
        for records in [part for part in reply if type(part) is LogSlice] if isinstance(reply, list) else ():
            for span in records.spans:
                stat = os.fstat(span.fd)
                if inodes.setdefault(span.fd, stat.st_ino) != stat.st_ino:
                    inodes[span.fd] = stat.st_ino
                    record(Event.DESCRIPTOR_REUSED)
                deleted_at_start[span.fd] = _is_deleted(span.fd)

    def on_release(records):
        for span in records.spans if records.on_release else ():
            if deleted_at_start.get(span.fd) is False and _is_deleted(span.fd):
                deleted_at_start[span.fd] = True
                record(_classify_deletion(span.fd))

    def sometimes_cold(fd, position, stop, probe=sender.resident_until):
        return position if random.random() < _COLD_SHARE else probe(fd, position, stop)

    sender.resident_until = tls_connection.resident_until = sometimes_cold
    _before(sender.Sender, "send", on_send)
    _before(sender.Sender, "drop", lambda queue: queue.items and record(Event.DISCONNECT_IN_FLIGHT))
    _before(sender.ColdRead, "run", lambda _: record(Event.COLD_READ))
    _before(DelayedFileDeleter, "throw", lambda _, segments, __: [record(Event.SEGMENT_REMOVED) for _ in segments])
    _before(DelayedFileDeleter, "throw_files", lambda *_: record(Event.SEGMENT_COMPACTED))
    if is_faulty:
        _before(sender.Sender, "pump", _release_queued_slices)
    else:
        _before(LogSlice, "release", on_release)


def _release_queued_slices(queue):
    """The fault: descriptors may be closed while their spans are still queued."""
    for item in queue.items:
        if type(item) is LogSlice:
            item.release()


def _is_deleted(fd):
    """A file is renamed before it is unlinked."""
    return os.readlink(f"/proc/self/fd/{fd}").endswith((".deleted", ".tmp", " (deleted)"))


def _classify_deletion(fd):
    path = Path(os.readlink(f"/proc/self/fd/{fd}"))
    if ".log" not in path.name:
        return Event.CACHE_FILE_DELETED_IN_FLIGHT
    is_compacted = path.parent.name.startswith(COMPACTED_TOPIC)
    return Event.COMPACTED_IN_FLIGHT if is_compacted else Event.SEGMENT_DELETED_IN_FLIGHT


def _trace_tierer(record):
    from tierd.daemon.tierer import process
    from tierd.tiering.fetch.disk_cache import DiskCache

    dropped, reader_options = set(), process.reader_options

    def on_drop(_, file):
        dropped.add(file.name)
        record(Event.CACHE_FILE_DROPPED)

    def small_reader_options(*arguments, **options):
        return replace(reader_options(*arguments, **options), cache_bytes=_CACHE_BYTES, open_files=_OPEN_CACHE_FILES)

    process.reader_options = small_reader_options
    _before(DiskCache, "drop", on_drop)
    _before(DiskCache, "add", lambda _, name, *__: name in dropped and record(Event.CACHE_FILE_REPLACED))


def main():
    path, role = sys.argv[1:3]
    del sys.argv[1:3]
    events = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def record(event):
        os.write(events, f"{event}\n".encode())

    os.fsync = os.fdatasync = lambda _: None  # a slow disk would make the races rare
    if role == _TIERER:
        _trace_tierer(record)
        runpy.run_module("tierd.daemon.tierer", run_name="__main__")
        return
    from tierd.broker.worker import client as worker_client
    from tierd.daemon.tierer import command_line

    fd_limits.max_open_log_files = lambda: _OPEN_SEGMENTS
    fd_limits.max_remote_read_files = lambda: 2 * _OPEN_CACHE_FILES
    command_line.COMMAND = (sys.executable, "-m", MODULE, path, _TIERER)
    worker_client.LOW_PRIORITY_COMMAND = worker_client.COMMAND  # a busy machine would starve the compaction
    _trace_broker(record, is_faulty=role == FAULTY_BROKER)
    runpy.run_module("tierd", run_name="__main__")


if __name__ == "__main__":
    main()
