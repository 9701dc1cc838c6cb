"""The read-ahead keeps many small segments in flight, and downloads no more than a read's byte range."""

from dataclasses import replace

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.harnesses.records import T0_MS, open_reader
from tierd.query.records.downloads import ReadAhead
from tierd.query.records.selection import Selection
from tierd.remote.store import ByteRange
from tierd.storage.format.batch_header import HEADER_BYTES


def _bucket(batches, per_segment):
    log = PartitionBuilder("t")
    for number in range(batches):
        log.data(T0_MS + number)
    return bucket_of([(log, [(base, base + per_segment) for base in range(0, batches, per_segment)])])


def test_the_window_grows_although_each_segment_ends_with_its_first_range(tmp_path):
    bucket = _bucket(200, 1)
    with open_reader(bucket, tmp_path) as archive, bucket.transfers.group() as group:
        reads = list(archive.read("t", Selection()).plans[0].reads)
        downloads = ReadAhead(bucket, group, waiting := iter(reads), lambda _: None)
        for read in reads[:50]:
            downloads.advance_to(read).wait_until_open()
            next(downloads.ranges())
        assert len(downloads._started) > 64
        assert next(waiting) is not reads[-1]


def test_bytes_after_the_byte_range_are_downloaded_only_on_demand(tmp_path):
    bucket = _bucket(20, 20)
    with open_reader(bucket, tmp_path) as archive, bucket.transfers.group() as group:
        read = next(iter(archive.read("t", Selection()).plans[0].reads))
        read = replace(read, byte_range=ByteRange(100, 300))
        downloads, stored = ReadAhead(bucket, group, [read], lambda _: None), bucket.store.get(read.row.remote.log_key)
        download = downloads.advance_to(read)
        assert download.wait_until_open().seek.position == 100
        assert download.request_ahead(10**6, 10**6) == 200 + HEADER_BYTES
        assert list(downloads.ranges()) == [stored[100 : 300 + HEADER_BYTES], stored[300 + HEADER_BYTES :]]
