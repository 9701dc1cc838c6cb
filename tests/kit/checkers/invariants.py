"""The invariants after a fault test: acknowledged records exist exactly once and in order, and no object is
orphaned."""

import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kit.clients import traffic
from kit.harnesses import bucket
from kit.harnesses.bucket import BucketFixture
from kit.servers.daemon import Daemon
from kit.workloads.verifiable_clients import Ledger
from tierd.base.errors import Exit

QUIET_S = 60.0
"""How long leftovers of an interrupted operation may remain: its retry, plus the wait for delayed requests."""

BACKLOG_S = 1_800
"""The timeout for uploading the backlog, whose size depends on how long the faults lasted."""


@dataclass(frozen=True, slots=True)
class InvariantChecker:
    daemon: Daemon
    remote_bucket: BucketFixture

    @property
    def state(self) -> Path:
        return self.daemon.data.with_name(self.daemon.data.name + ".tierd")

    def check_no_data_loss(self, ledgers: Iterable[Ledger], *, kept_bytes: Mapping[str, int]) -> None:
        """Read every acknowledged record back from the bucket. Topics in *kept_bytes* may have lost their oldest
        records."""
        self._upload_and_evict_all()
        for ledger in ledgers:
            self.check_topic(ledger, kept_bytes.get(ledger.topic))

    def _upload_and_evict_all(self) -> None:
        for _ in range(int(QUIET_S)):  # the tierer may still be restarting after the last kill
            copied = self.daemon.run_command("copy", "--wait", "--roll", expect=None, timeout_s=BACKLOG_S)
            if copied.returncode != Exit.BUCKET_SILENT:
                break
            threading.Event().wait(1)
        self.daemon.run_command("copy", "--wait", timeout_s=BACKLOG_S)
        self.daemon.run_command("evict", timeout_s=BACKLOG_S)

    def check_topic(self, ledger: Ledger, kept_bytes: int | None = None) -> None:
        """Check that each record exists once, in order, at its acknowledged offset, with no gap or overlap in the
        bucket."""
        topic, row = ledger.topic, self.daemon.partition(ledger.topic)
        start, end = row["log_start"], row["log_end"]
        got = traffic.consume_confluent(self.daemon.address, topic, start, end)
        numbers = [int(m.key.rsplit(b"-", 1)[1]) for m in got]
        assert [m.offset for m in got] == list(range(start, end)), f"{topic}: offsets are not contiguous"
        assert len(set(numbers)) == len(numbers), f"{topic}: a record is duplicated"
        assert numbers == sorted(numbers), f"{topic}: records changed their order"
        if kept_bytes is None:
            assert (start, numbers[0]) == (0, 0), f"{topic} begins at {start} with record {numbers[0]}"
        elif start:
            kept = sum(len(m.value) for m in got)
            assert kept > kept_bytes * 0.9, f"{topic}: retention left {kept} bytes"  # headers count, too
        by_number = dict(zip(numbers, got, strict=True))
        for number, offset in ledger.acknowledged.items():
            if offset < start:
                continue
            assert number in by_number, f"{topic}: record {number}, acknowledged at {offset}, is lost"
            assert by_number[number].offset == offset, f"{topic}: record {number} was acknowledged at {offset}"
            assert by_number[number].value == ledger.message(number).value, (
                f"{topic}: record {number} has a wrong value"
            )
        self._ranges(topic, start)

    def _ranges(self, topic: str, start: int) -> None:
        covered = start
        for base, next_base in bucket.ranges(self.state, topic):
            if next_base <= start:
                continue  # expired and about to be deleted
            assert base <= covered, f"{topic}: the bucket lacks [{covered}, {base})"
            assert base == covered or base < start, f"{topic}: [{base}, {next_base}) overlaps another segment"
            covered = next_base

    def check_no_leftovers(self, deleted: str) -> None:
        """Check that nothing remains of topics whose names start with *deleted*, and that no object is orphaned."""
        data = self.daemon.data
        self._await(
            "leftovers of deleted topics",
            lambda: bucket.find_topic_leftovers(deleted, self.remote_bucket, data, self.state),
        )
        self.check_no_orphans()

    def check_no_orphans(self) -> None:
        self._await("orphaned", lambda: bucket.find_orphans(self.remote_bucket, self.state))

    def _await(self, what: str, check: Callable[[], list[str]]) -> None:
        found: list[str] = []
        for _ in range(int(QUIET_S * 4)):
            found = check()
            if not found:
                return
            threading.Event().wait(0.25)
        raise AssertionError(f"{what}: {found}")
