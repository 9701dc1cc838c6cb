"""Model-based tests of what read_committed consumers see after truncation and compaction."""

from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis.stateful import precondition, rule

from kit.builders.logs import T0, slice_bytes
from kit.checkers.log_model import client_batch
from kit.checkers.log_state_machine import (
    BOUNDED,
    EXPLORING,
    NOTHING,
    PART,
    CompactedLogStateMachine,
    LogStateMachine,
    reboot_on_power_cut,
)
from tierd.storage.format.batch import ControlType, encode_control_batch, iter_batches, parse_control
from tierd.storage.format.records import Record, iter_records
from tierd.storage.view import AbortedTxn

WRITERS = st.integers(6, 8)


class Transactional(LogStateMachine):
    """Producers 6 to 8 write in transactions only."""

    @property
    def unsure(self) -> bool:
        """Whether a power cut has erased all traces of a transactional producer, so that nothing can be asserted."""
        return any(producer >= 6 for producer in self.model.uncertain_producers)

    @rule(
        keys=st.lists(st.integers(0, 4), min_size=1, max_size=3),
        size=st.integers(0, 200),
        codec=st.sampled_from([0, 0, 4]),
        producer=WRITERS,
    )
    @reboot_on_power_cut
    def write_in_a_transaction(self, keys: list[int], size: int, codec: int, producer: int) -> None:
        if producer in self.model.uncertain_producers:
            return
        known = self.model.transactions()
        epoch, sequence = known.epochs.get(producer, 0), known.sequences.get(producer, 0)
        how: dict[str, Any] = {"producer": producer, "sequence": sequence, "epoch": epoch, "transactional": True}
        raw = client_batch(keys, size=size, at_ms=T0, codec=codec, **how)
        sent = self.model.begin_append(raw, producer, sequence, transactional=True)
        done = self.log.append(sent.buffer(), now_ms=T0, in_transaction=True)
        assert (done.first_offset, done.next_offset, done.duplicate) == (sent.first, sent.next_offset, False)
        self.model.appended()

    @precondition(lambda self: self.model.transactions().open)
    @rule(which=st.integers(0, 2), commit=st.booleans())
    @reboot_on_power_cut
    def end_a_transaction(self, which: int, commit: bool) -> None:
        known = self.model.transactions()
        producer = sorted(known.open)[which % len(known.open)]
        epoch = known.epochs.get(producer, 0) + 1
        kind = ControlType.COMMIT if commit else ControlType.ABORT
        marker: dict[str, int] = {"producer_id": producer, "producer_epoch": epoch, "coordinator_epoch": 0}
        self.model.begin_append(encode_control_batch(0, kind, timestamp_ms=T0, **marker), producer, 0, commit=commit)
        assert self.log.end_transaction(producer, epoch, 0, commit=commit, now_ms=T0, raised=True)
        self.model.appended()

    @precondition(lambda self: len(self.log.closed()) < 5)
    @rule(
        commits=st.lists(st.booleans(), min_size=2, max_size=4),
        keys=st.lists(st.integers(0, 4), min_size=1, max_size=3),
    )
    def write_a_segment(self, commits: list[bool], keys: list[int]) -> None:
        """Write consecutive transactions. An open one may continue in the next segment."""
        for i, commit in enumerate(commits):
            self.write_in_a_transaction(keys=keys[i % len(keys) :], size=20, codec=0, producer=6 + i % 3)
            if self.model.transactions().open:
                self.end_a_transaction(which=i, commit=commit)
        if self.log.view().active_bytes:
            self.roll()

    def check_last_stable(self) -> None:
        assert self.log.last_stable == self.model.stable or self.unsure

    @precondition(lambda self: not self.unsure and self.model.stable > self.log.local_start)
    @rule(part=st.floats(0, 1, exclude_max=True), max_bytes=st.integers(1, 5000))
    @reboot_on_power_cut
    def read_committed(self, part: float, max_bytes: int) -> None:
        start, stop = self.log.local_start, self.log.last_stable
        offset = start + int((stop - start) * part)
        found = self.log.read(offset, max_bytes, committed=True)
        found.release()
        raw = slice_bytes(self.log, offset, max_bytes, committed=True)
        seen, first, next_offset = shown(raw, found.aborted)
        assert next_offset <= stop
        hidden = self.model.transactions().aborted_offsets() | self.model.markers()
        wanted = self.model.within(min(first, offset), next_offset) if raw else []
        assert seen == [record for record in wanted if record.offset not in hidden]

    @precondition(lambda self: not self.unsure and not self.log.settings.compacted)
    @rule(part=PART, length=st.integers(0, 40))
    @reboot_on_power_cut
    def list_aborted(self, part: float, length: int) -> None:
        start = max(int(self.model.end * part), self.log.local_start)
        stop = start + length
        wanted = [one for one in self.model.transactions().aborted if one[0] >= start and one[1] < stop]
        assert self.log.aborted(start, stop) == tuple(AbortedTxn(producer, first) for _, first, producer in wanted)


def shown(raw: bytes, aborted: tuple[AbortedTxn, ...]) -> tuple[list[Record], int, int]:
    """Return the records that a read_committed consumer takes from a response, and its offset range."""
    ahead = sorted(aborted, key=lambda txn: txn.first_offset, reverse=True)
    hidden: set[int] = set()
    seen: list[Record] = []
    first = stop = -1
    for position, header in iter_batches(raw):
        first, stop = (header.base_offset if first < 0 else first), header.next_offset
        while ahead and ahead[-1].first_offset <= header.last_offset:
            hidden.add(ahead.pop().producer_id)
        records = list(iter_records(raw[position : position + header.size_bytes], header))
        if header.control:
            if records and parse_control(records[0])[0] == ControlType.ABORT:
                hidden.discard(header.producer_id)
        elif not (header.transactional and header.producer_id in hidden):
            seen += records
    return seen, first, stop


class TransactionalCompacted(Transactional, CompactedLogStateMachine):
    """Adds compaction, which removes aborted records."""


def test_power_cut_after_compaction_does_not_reopen_an_aborted_transaction() -> None:
    state = TransactionalCompacted()
    try:
        for _ in range(2):
            state.write_in_a_transaction(codec=0, keys=[0], producer=6, size=0)
        state.roll()
        state.end_a_transaction(commit=False, which=0)
        state.clean()
        state.schedule_power_cut(how=NOTHING, seed=0, steps=1)
        state.purge()
        assert (state.epoch, state.log.last_stable) == (1, 3)
    finally:
        state.teardown()


def test_compaction_that_skips_a_segment_keeps_the_aborts_of_its_records() -> None:
    state = TransactionalCompacted()
    try:
        state.write_in_a_transaction(codec=0, keys=[0, 0], producer=8, size=0)
        state.delete_records(part=0.5)
        state.roll()
        state.end_a_transaction(commit=False, which=0)
        state.roll()
        state.clean()
        assert state.log.aborted(0, 2) == (AbortedTxn(8, 0),)
    finally:
        state.teardown()


def test_aborted_records_of_an_uncertain_producer_supersede_nothing() -> None:
    state = TransactionalCompacted()
    try:
        state.write_a_segment(commits=[True, False], keys=[0])
        state.model.uncertain_producers.add(7)
        state.clean()
        assert list(state.model.records) == [0, 1, 3]
    finally:
        state.teardown()


TestTransactional, TestTransactionalCompacted = Transactional.TestCase, TransactionalCompacted.TestCase
TestTransactional.settings = TestTransactionalCompacted.settings = BOUNDED


@pytest.mark.full
@pytest.mark.timeout(3600)
class TestTransactionalForLong(Transactional.TestCase):  # type: ignore[misc, valid-type]
    settings = EXPLORING


@pytest.mark.full
@pytest.mark.timeout(3600)
class TestTransactionalCompactedForLong(TransactionalCompacted.TestCase):  # type: ignore[misc, valid-type]
    settings = EXPLORING
