"""Hypothesis state machines that apply the same operations to a log and to its model, with power cuts in between."""

import shutil
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from pathlib import Path
from random import Random
from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kit.builders.logs import SMALL, T0, TOPIC_ID, TP, DataDirectory, by_time, largest_timestamp, slice_bytes
from kit.checkers.log_model import Model, client_batch
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.harnesses import compaction
from tierd.broker.maintenance.space_keeper import log_start_after_retention
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import OutOfOrderSequence
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records
from tierd.storage.fs.node_and_topic_ids import write_topic_id
from tierd.storage.log.log import Log

TIERED = replace(SMALL, internal_segment_bytes=900, remote_storage_enable=True, file_delete_delay_ms=0)
COMPACTED = replace(
    TIERED, cleanup_policy=frozenset({"compact", "delete"}), min_cleanable_dirty_ratio=0.0, delete_retention_ms=10**12
)
KILLED, NOTHING, SOME = "killed", "all unsynced data is lost", "some unsynced data is lost"
PRODUCERS = st.sampled_from([None, 3, 4, 5])
PART = st.floats(0, 1)
BOUNDED = settings(max_examples=25, stateful_step_count=40, deadline=None)
EXPLORING = settings(BOUNDED, max_examples=2000, stateful_step_count=80, derandomize=False)
"""For `make full`, which tries new examples in every run."""


def reboot_on_power_cut(work: Callable[..., None]) -> Callable[..., None]:
    """Reboot if the power is cut during *work*."""

    @wraps(work)
    def done(self: LogStateMachine, **how: Any) -> None:
        try:
            work(self, **how)
        except PowerCut:
            self.boot()

    return done


class LogStateMachine(RuleBasedStateMachine):
    """The operations that apply to every log."""

    settings_of_topic: TopicSettings = TIERED

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="tierd-model-"))
        self.data_dir = DataDirectory(self.root, self.settings_of_topic, disk=PowerCutDisk(self.root))
        self.directory = self.data_dir.open()
        self.log: Log = self.data_dir.new_log(self.directory)
        self.model = Model()
        self.epoch = 0
        self.local_limit = 0
        """An upper bound of the local start offset, even after an interrupted operation."""
        self.loss, self.rng = KILLED, Random(0)

    def teardown(self) -> None:
        self.directory.close(clean=False)
        shutil.rmtree(self.root)

    @property
    def disk(self) -> PowerCutDisk:
        assert isinstance(self.data_dir.disk, PowerCutDisk)
        return self.data_dir.disk

    # -- power cuts --

    @rule(steps=st.integers(1, 40), how=st.sampled_from([KILLED, NOTHING, SOME]), seed=st.integers(0, 99))
    def schedule_power_cut(self, steps: int, how: str, seed: int) -> None:
        self.disk.dies_at, self.loss, self.rng = self.disk.steps + steps, how, Random(seed)

    def boot(self) -> None:
        self.model.durable_to = max(self.model.durable_to, self.log.recovery_point)
        self.directory.close(clean=False)
        lost = self.loss != KILLED
        if lost:
            self.disk.lose_unsynced(self.rng if self.loss == SOME else None)
            self.data_dir.disk = PowerCutDisk(self.root)
        else:
            self.disk.power_on()
        self.directory = self.data_dir.open()
        if TP in self.directory.unidentified:  # the broker's registry would know the topic id
            write_topic_id(self.directory.unidentified[TP], self.disk, TOPIC_ID)
            self.directory.close(clean=False)
            self.directory = self.data_dir.open()
        if TP in self.directory.logs:
            self.log = self.directory.logs[TP]
            assert self.log.local_start <= max(self.local_limit, self.log.log_start)
            self.model.check_recovered(self.log, lost=lost)
            self.begin()
        else:
            assert lost
            assert not self.model.durable_to
            self.log, self.model = self.data_dir.new_log(self.directory, self.epoch), Model()

    def begin(self) -> None:
        self.epoch += 1
        self.log.begin(self.epoch, 0)
        self.model.skip_to(max([self.log.log_start, *(stop for _, stop in self.log.gaps)]))
        self.local_limit = self.log.local_start

    # -- appending --

    @rule(
        keys=st.lists(st.integers(0, 4), min_size=1, max_size=4),
        size=st.integers(0, 300),
        late_ms=st.integers(-5000, 5000),
        codec=st.sampled_from([0, 0, 0, 1, 4]),
        producer=PRODUCERS,
    )
    @reboot_on_power_cut
    def append(self, keys: list[int], size: int, late_ms: int, codec: int, producer: int | None) -> None:
        producer = None if producer in self.model.uncertain_producers else producer
        sequence = 0 if producer is None else self.model.next_sequence(producer)
        raw = client_batch(keys, size=size, at_ms=T0 + late_ms, codec=codec, producer=producer, sequence=sequence)
        sent = self.model.begin_append(raw, producer, sequence)
        done = self.log.append(sent.buffer(), now_ms=T0)
        assert (done.first_offset, done.next_offset, done.duplicate) == (sent.first, sent.next_offset, False)
        self.model.appended()

    @rule(producer=st.integers(3, 5))
    def resend_last_batch(self, producer: int) -> None:
        last = None if producer in self.model.uncertain_producers else self.model.last_of(producer)
        if last is not None:
            done = self.log.append(last.buffer(), now_ms=T0)
            assert (done.first_offset, done.next_offset, done.duplicate) == (last.first, last.next_offset, True)

    @rule(producer=st.integers(3, 5), skipped=st.integers(1, 9))
    def skip_sequences(self, producer: int, skipped: int) -> None:
        if producer not in self.model.uncertain_producers and self.model.last_of(producer) is not None:
            sequence = self.model.next_sequence(producer) + skipped
            raw = client_batch([0], size=1, at_ms=T0, codec=0, producer=producer, sequence=sequence)
            with pytest.raises(OutOfOrderSequence):
                self.log.append(memoryview(bytearray(raw)), now_ms=T0)

    # -- file operations --

    @rule()
    @reboot_on_power_cut
    def roll(self) -> None:
        empty = not self.log.view().active_bytes
        assert self.log.roll() != empty

    @rule(active=st.booleans())
    @reboot_on_power_cut
    def flush(self, active: bool) -> None:
        job = self.log.durability.unflushed(active=active)
        if job is not None:
            job.run()
            self.log.durability.flushed(job)
            self.model.durable_to = max(self.model.durable_to, job.upto)
        assert self.log.recovery_point >= self.log.view().active_base or job is None

    @rule(part=PART)
    @reboot_on_power_cut
    def evict(self, part: float) -> None:
        before, target = self.log.local_start, int(self.model.end * part)
        self.local_limit = max(self.local_limit, target)
        now = self.log.evict(target)
        assert before <= now <= max(before, target)
        assert now <= self.log.recovery_point or now == before
        self.local_limit = now

    @rule(part=PART)
    @reboot_on_power_cut
    def delete_records(self, part: float) -> None:
        self.move_log_start(max(self.model.log_start, int(self.model.end * part)))

    def move_log_start(self, target: int) -> None:
        self.model.pending_log_start = target
        self.local_limit = max(self.local_limit, target)
        assert self.log.move_log_start(target) == target
        self.model.moved(target)
        self.local_limit = self.log.local_start

    @rule(keep_bytes=st.integers(0, 4000))
    @reboot_on_power_cut
    def retain(self, keep_bytes: int) -> None:
        view = self.log.view()
        start = log_start_after_retention(
            replace(view, settings=replace(view.settings, retention_bytes=keep_bytes)), T0
        )
        if start > view.log_start:
            before = self.log.size_bytes
            self.move_log_start(start)
            assert self.log.size_bytes >= min(before, keep_bytes)
        elif view.closed and view.closed[0].next_base <= start:
            self.log.start_moved(start)()
        view = self.log.view()
        assert not view.closed or self.log.size_bytes - view.closed[0].size_bytes < keep_bytes

    @rule()
    @reboot_on_power_cut
    def purge(self) -> None:
        self.directory.purge()

    @rule()
    @reboot_on_power_cut
    def write_checkpoints(self) -> None:
        self.directory.write_checkpoints()

    @rule(clean=st.booleans())
    @reboot_on_power_cut
    def restart(self, clean: bool) -> None:
        local_start, views, points = self.log.local_start, self.log.closed(), self.log.recovery_point
        self.directory.close(clean=clean)
        self.model.durable_to = max(self.model.durable_to, self.model.end if clean else points)
        self.directory = self.data_dir.open()
        self.log = self.directory.logs[TP]
        assert self.log.local_start == local_start
        assert self.log.closed() == views
        assert self.log.recovery_point == self.model.end or self.log.recovery_point <= points
        self.begin()

    # -- reads --

    @precondition(lambda self: self.model.end > self.log.local_start)
    @rule(part=st.floats(0, 1, exclude_max=True), max_bytes=st.integers(1, 5000))
    def read(self, part: float, max_bytes: int) -> None:
        start = self.log.local_start
        offset = start + int((self.model.end - start) * part)
        raw = slice_bytes(self.log, offset, max_bytes)
        found = [header for _, header in iter_batches(raw)]
        if not found:  # in a compacted log, nothing shows that the last records were lost in a power cut
            assert self.log.settings.compacted or any(stop == self.log.log_end for _, stop in self.log.gaps)
            assert list(self.log.batches(offset)) == []
            return
        assert found[0].next_offset > offset
        assert len(raw) <= max_bytes or len(found) == 1
        at, records = 0, []
        for header in found:
            records += iter_records(raw[at : at + header.size_bytes], header)
            at += header.size_bytes
        first = min(offset, found[0].base_offset)
        assert records == self.model.within(first, found[-1].next_offset)

    @rule(late_ms=st.integers(-6000, 6000))
    def find_timestamp(self, late_ms: int) -> None:
        found = by_time(self.log, T0 + late_ms)
        got = None if found is None else (found.offset, found.timestamp_ms)
        times = self.model.times(self.log.local_start)
        assert got == next((pair for pair in times if pair[1] >= T0 + late_ms), None)

    @rule()
    def find_largest_timestamp(self) -> None:
        """Not checked if a batch emptied by compaction has the largest timestamp, which it keeps, as in Kafka."""
        emptied = [header.max_timestamp_ms for header, _ in self.log.batches() if not header.count]
        found = largest_timestamp(self.log)
        got = None if found is None else (found.offset, found.timestamp_ms)
        times = self.model.times(self.log.local_start)
        largest = max(times, key=lambda pair: pair[1], default=None)  # the first of equal ones
        if largest is None or max(emptied, default=0) < largest[1]:
            assert got == largest

    @invariant()
    def offsets_are_in_order(self) -> None:
        log, model = self.log, self.model
        assert log.log_end == model.end == log.high_watermark
        self.check_last_stable()
        assert log.log_start == model.log_start <= log.local_start <= log.log_end
        view = log.view()
        assert [one.next_base for one in view.closed] == [two.base for two in view.closed[1:]] + (
            [view.active_base] if view.closed else []
        )

    def check_last_stable(self) -> None:
        assert self.log.last_stable == self.model.end


class CompactedLogStateMachine(LogStateMachine):
    """Also compacts the segments above the evicted (uploaded) ones."""

    settings_of_topic = COMPACTED

    def __init__(self) -> None:
        super().__init__()
        self.copied_to: int | None = None

    @rule()
    @reboot_on_power_cut
    def clean(self) -> None:
        copied_to = self.log.local_start
        plan = compaction.plan(self.log, T0, copied_to)
        if plan is not None:
            self.model.cleaning(plan.start, plan.first_dirty, plan.stop)
            report = compaction.clean(self.log, T0, earlier_end=copied_to, disk=self.disk)
            assert report is not None
            assert report.cleaned_to == plan.stop
            self.model.cleaned(self.log)
