"""The samples that give the age of unarchived records and the recovery points."""

from tierd.base.ids import PartitionId, Uuid
from tierd.tiering.snapshots.recovery_points import HighWatermarkHistory

PART = PartitionId(Uuid(b"t" * 16), 0)


def test_time_of_an_idle_partition_advances_until_it_changes():
    history = HighWatermarkHistory()
    history.record(PART, 10, 100)
    history.confirm_idle([PART], 200)
    history.confirm_idle([], 300)
    assert (history.last_time_at(PART, 9), history.last_time_at(PART, 10)) == (None, 300)
    history.record(PART, 15, 400)
    history.confirm_idle([], 500)
    assert [history.last_time_at(PART, offset) for offset in (10, 14, 15)] == [300, 300, 400]
    assert [history.first_sample_after(PART, time_ms) for time_ms in (299, 300, 400)] == [(10, 300), (15, 400), None]


def test_late_response_and_truncation_keep_the_samples_ordered():
    history = HighWatermarkHistory()
    for offset, time_ms in ((10, 100), (30, 300), (20, 200), (25, 400)):
        history.record(PART, offset, time_ms)
    assert [history.last_time_at(PART, offset) for offset in (20, 25, 30)] == [100, 400, 400]


def test_memory_is_bounded_and_no_record_seems_younger_than_it_is():
    history = HighWatermarkHistory()
    for step in range(6_000):  # ten minutes with a consumer at the end of the log
        history.record(PART, step, 100 * step)
    times_ms = [history.last_time_at(PART, offset) for offset in range(6_000)]
    assert len(set(times_ms)) <= 32
    for offset, time_ms in enumerate(times_ms):
        assert 0 <= 100 * offset - time_ms <= 3_000 + 100 * (6_000 - offset) / 3


def test_samples_below_the_archive_are_dropped_before_others():
    history = HighWatermarkHistory(lambda _: step - 20)
    for step in range(1000):
        history.record(PART, step, step)
    assert [history.last_time_at(PART, offset) for offset in range(979, 1000)] == list(range(979, 1000))
