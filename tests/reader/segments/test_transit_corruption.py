"""A bit that is flipped in transit in a transaction index never makes a reader take aborted records as committed."""

from dataclasses import replace
from itertools import count

import pytest

from kit.builders.aiven_buckets import recorded_ring
from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.builders.remote_log import FAR, SMALL, Rows, content, list_segments, run
from kit.builders.small_partitions import RequestLog
from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.records import T0_MS, open_reader, read_all, upload_with_tierer
from kit.harnesses.restore import RestoreHarness
from kit.harnesses.verify import VerifyHarness, verdicts
from tierd.base.errors import CorruptFile
from tierd.reader.catalog.segment_loader import load_row
from tierd.reader.segments.transactions import read_aborted
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.storage.format.indexes import parse_txn_index
from tierd.tiering.fetch.remote_reader import RemoteReader

PRODUCER = (7, 0)
FIRST_OFFSET_LAST_BYTE = 17
"""An entry starts with a version (2 bytes), the producer id (8) and the transaction's first offset (8)."""
REFUSED = "refused"


class Archive:
    """Segments [0, 4) and [4, 6). The transaction of offsets 0 to 2 is aborted at offset 4."""

    def __init__(self, writer, root):
        log = PartitionBuilder("t")
        for sequence in range(3):
            log.data(T0_MS, producer=PRODUCER, sequence=sequence)
        log.data(T0_MS)
        log.marker(T0_MS, PRODUCER, abort=True)
        log.data(T0_MS)
        if writer == "aiven":
            self.bucket = bucket_of([(log, [(0, 4), (4, 6)])])
        else:
            ring = recorded_ring() if writer == "encrypted" else NO_KEYS
            segments = {0: log.log(0, 4), 4: log.log(4, 6), 6: b""}
            self.bucket = upload_with_tierer(root, log.topic_id, segments, ring=ring)
        store, self.rows, self.root = self.bucket.store, Rows(), root
        self.rows.segments = [load_row(store, KEYS, found, {}).remote for found in list_segments(store, KEYS, "")]
        if writer == "aiven":  # S3 reports no CRC-32C for the plugin's objects
            self.rows.segments = [replace(row, log_crc=None, indexes_crc=None) for row in self.rows.segments]
            head = store.head
            store.head = lambda key: replace(head(key), crc32c=None)
        self.last = self.rows.segments[-1]

    def flip(self, masks):
        """XOR each response that contains the first offset of the aborted transaction with the next of *masks*."""
        get, position = self.bucket.store.get, self.last.layout.transaction.start + FIRST_OFFSET_LAST_BYTE

        def get_flipped(key, start=None, stop=None, **options):
            raw, at = bytearray(get(key, start, stop, **options)), position - (start or 0)
            if key == self.last.indexes_key and 0 <= at < len(raw):
                raw[at] ^= next(masks, 0)
            return bytes(raw)

        self.bucket.store.get = get_flipped


def read_records(archive):
    """The reader of `cat`, `export`, `replay` and the Python API."""
    with open_reader(archive.bucket, archive.root) as reader:
        records, missing = read_all(reader, "t")
    offsets = [record.offset for record in records]
    return REFUSED if missing and set(offsets) <= {3, 5} else offsets


def fetch(archive):
    async def work():
        bucket = archive.bucket
        reader = RemoteReader(bucket.store, archive.rows, archive.root / "cache", FakeClock(), SMALL, bucket.ring)
        try:
            found = await reader.read(archive.last.part, 0, max_bytes=1 << 20, stop=FAR, committed=True)
        except CorruptFile:
            return REFUSED
        else:
            content(found)
            return [transaction.first_offset for transaction in found.aborted]
        finally:
            await reader.close()

    return run(work)


def restore(archive):
    harness = RestoreHarness(archive.bucket, archive.root)
    (restored,) = harness("t")
    entries = [entry for path in harness.target.rglob("*4.txnindex") for entry in parse_txn_index(path.read_bytes())]
    return REFUSED if restored.lost and not entries else [entry.first_offset for entry in entries]


def verify(archive):
    found = [verdict for verdict, _, _ in verdicts(VerifyHarness(archive.bucket)())]
    return REFUSED if Verdict.FAILURE in found else "intact"


EXPECTED = {read_records: [3, 5], fetch: [0], restore: [0], verify: "intact"}
READERS = pytest.mark.parametrize("reader", EXPECTED, ids=lambda reader: reader.__name__)
WRITERS = pytest.mark.parametrize("writer", ["aiven", "plain", "encrypted"])


@pytest.mark.slow
@READERS
@WRITERS
@pytest.mark.parametrize("masks", [[2], [0, 2]], ids=["first response", "second response"])
def test_one_corrupt_response_does_not_change_the_result(tmp_path, writer, reader, masks):
    archive = Archive(writer, tmp_path)
    archive.flip(iter(masks))
    assert reader(archive) == EXPECTED[reader]


@READERS
@WRITERS
def test_read_fails_if_every_response_is_corrupt(tmp_path, writer, reader):
    archive = Archive(writer, tmp_path)
    archive.flip(1 + number % 2 for number in count())
    assert reader(archive) == REFUSED


@pytest.mark.parametrize(("writer", "gets"), [("aiven", 2), ("plain", 1), ("encrypted", 1)])
def test_only_a_transaction_index_without_a_checksum_is_read_twice(tmp_path, writer, gets):
    archive = Archive(writer, tmp_path)
    requests = RequestLog(archive.bucket.store)
    assert [len(read_aborted(archive.bucket, row)) for row in archive.rows.segments] == [0, 1]
    assert [requests.gets[row.indexes_key] for row in archive.rows.segments] == [0, gets]
