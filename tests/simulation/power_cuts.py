"""Power failures of a host in own mode. With the default durability they lose nothing, and must not be reported."""

import struct
from pathlib import Path

from crc32c import crc32c

from simulation.kernel import Violation, kernel

JOURNAL_PREFIX = "tierd-journal-"
_STARTUP_STEPS = 40
"""The replay, the recovery of the logs and the creation of the next journal take about this many."""
_SALT = slice(12, 20)
_FILE_HEADER_BYTES = 28
_BLOCK_HEADER = struct.Struct(">8sIQQII")
_ENTRY_HEADER = struct.Struct(">16siqqII")


def interrupt_startup(node, rng):
    """Start the daemon, and kill it at one of its first steps."""
    kernel.count("interrupted startup after a power failure")
    node.start()
    node.daemon.interrupt(rng.randrange(_STARTUP_STEPS), node.daemon.kill)
    node.wait_until_ready(5)
    node.crash()


def require_no_report(node, cached_topics=()):
    for record in node.list_log_records("repair"):
        if record.repair == "report_power_failure" and not cached_topics:
            raise Violation(f"4: every topic is durable, but {node.name} reports: {record.getMessage()}")


def read_journal(data: Path):
    """Yield the topic id, the partition and the batches of each entry, up to the first torn block of each file."""
    for path in sorted(data.glob(f"{JOURNAL_PREFIX}?")):
        raw, at = path.read_bytes(), _FILE_HEADER_BYTES
        while raw[at : at + 8] == raw[_SALT] and at + _BLOCK_HEADER.size <= len(raw):
            _, crc, *_, size_bytes = _BLOCK_HEADER.unpack_from(raw, at)
            stop = at + _BLOCK_HEADER.size + size_bytes
            if crc32c(raw[at + 12 : stop]) != crc:
                break
            at += _BLOCK_HEADER.size
            while at < stop:
                topic_id, partition, *_, size_bytes = _ENTRY_HEADER.unpack_from(raw, at)
                at += _ENTRY_HEADER.size + size_bytes
                yield topic_id, partition, raw[at - size_bytes : at]
