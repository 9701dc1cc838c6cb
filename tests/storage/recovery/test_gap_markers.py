"""The repair of index entries without markers. `compat/test_restored_gaps.py` has the directories that need it."""

from tierd.storage.format.batch import encode_batch
from tierd.storage.format.file_names import Suffix, log_file, segment_file
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.records import Record
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.recovery.gap_markers import GapMarkerWriter, find_unmarked_gap


def test_repair_keeps_a_record_that_is_smaller_than_a_marker(tmp_path):
    """The index is wrong, because there is no gap."""
    batches = b"".join(encode_batch([Record(offset, 0, None, b"v")]) for offset in range(2))
    (tmp_path / log_file(0)).write_bytes(batches)
    (tmp_path / segment_file(0, Suffix.TXN_INDEX)).write_bytes(encode_txn_index([AbortedEntry(7, 0, 1, 0)]))
    assert find_unmarked_gap(tmp_path, 0) == 1
    GapMarkerWriter(PosixDisk(), tmp_path, [0, 2], [(0, 7)], lambda offset: 0).repair(0, (1, 2))
    assert (tmp_path / log_file(0)).read_bytes() == batches
