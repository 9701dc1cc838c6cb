"""The estimate of a segment's first append after a restart."""

import os

import pytest

from tierd.storage.format.batch import encode_batch
from tierd.storage.format.file_names import log_file, snapshot_file
from tierd.storage.format.records import Record
from tierd.storage.segment.segment_list import estimate_first_append_ms


@pytest.mark.parametrize(
    ("timestamps_ms", "expected_ms"),
    [([5000, 7000], 5000), ([10**12, 5000, 7000], 5000), ([8000, 5000], 5000), ([1, 7000], 7000), ([1, 10**12], 2000)],
)
def test_only_timestamps_between_the_roll_and_the_last_append_count(tmp_path, timestamps_ms, expected_ms):
    batches = (encode_batch([Record(n, at_ms, None, b"v")]) for n, at_ms in enumerate(timestamps_ms))
    (tmp_path / log_file(0)).write_bytes(b"".join(batches))
    (tmp_path / snapshot_file(0)).touch()
    os.utime(tmp_path / snapshot_file(0), (2, 2))
    assert estimate_first_append_ms(tmp_path, 0, 9000) == expected_ms
