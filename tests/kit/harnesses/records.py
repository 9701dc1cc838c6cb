"""Generates partitions of every format, and reads them with the record reader."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace

from kit.builders.legacy import write_partition
from kit.builders.plugin_bucket import EPOCH
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, REMOTE, SETTINGS, TiererHarness, run_identity
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import MissingRecords
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.segment.keyring import NO_KEYS
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record

T0_MS = 1_700_000_000_000


def random_record(random, offset, *, disorder_ms=5000, value_bytes=300, header_name="é\udcff"):
    """A record whose timestamp is *offset* seconds after T0_MS, give or take *disorder_ms*."""
    headers = [("a", b"1"), ("a", None), (header_name, b""), ("long" * 20, random.randbytes(200))]
    return Record(
        offset,
        T0_MS + 1000 * offset + random.randint(-disorder_ms, disorder_ms),
        random.choice([None, b"", b"k1", b"k2", b"\xff" * 70]),
        random.choice([None, b"", b"text", random.randbytes(random.randrange(value_bytes))]),
        tuple(random.sample(headers, random.choice([0, 0, 1, 3]))),
    )


def fill_randomly(log, random, batches, codecs=range(5), **record_options):
    """Append batches of the *codecs* to a PartitionBuilder, some in transactions, which all end.

    Return all data records, those that are not aborted, and the offsets at which batches start.
    """
    written, aborted, open_offsets, starts = [], set(), {}, []

    def end_transaction(producer_id):
        is_abort = random.random() < 0.5
        starts.append(log.marker(T0_MS + 1000 * log.end, (producer_id, 0), abort=is_abort))
        offsets = open_offsets.pop(producer_id)
        aborted.update(offsets if is_abort else ())

    for _ in range(batches):
        producer_id = random.choice([-1, -1, 1, 2, 3])
        if producer_id in open_offsets and random.random() < 0.3:
            end_transaction(producer_id)
            continue
        records = [random_record(random, log.end + n, **record_options) for n in range(random.randint(1, 6))]
        fields = {}
        if producer_id >= 0:
            open_offsets.setdefault(producer_id, []).extend(record.offset for record in records)
            fields = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": 0, "attributes": TRANSACTIONAL}
        starts.append(log.end)
        log.batches.append(encode_batch(records, codec=random.choice(codecs), leader_epoch=EPOCH, **fields))
        written += records
    for producer_id in list(open_offsets):
        end_transaction(producer_id)
    return written, [record for record in written if record.offset not in aborted], starts


def upload_with_tierer(root, topic_id, segments, *, remote=REMOTE, ring=NO_KEYS):
    """Return a bucket with *segments* (base offset to bytes) as partition t-0. The last one is active and stays out."""
    write_partition(root / "source" / "t-0", segments, topic_id)

    async def run():
        harness = TiererHarness(root, store, clock, remote=remote, ring=ring)
        try:
            harness.local.adopt(root / "source" / "t-0", root / "data", replace(SETTINGS, retention_ms=None))
            await harness.open(run_identity())
            await harness.copy()
        finally:
            await harness.close()

    clock = FakeClock()
    store = MemoryStore(clock)
    asyncio.run(run())
    return Bucket(store, KEYS, "memory:", ring)


@contextmanager
def open_reader(bucket, directory, **options):
    catalog = Catalog.open(directory / "inventory.sqlite")
    try:
        yield ArchiveReader(BucketInventory(bucket, catalog), **options)
    finally:
        catalog.close()
        (directory / "inventory.sqlite").unlink()


def read_all(archive, topic, *, resume_at=None, skip_missing=True, **filters):
    """Return the selected records, and the missing ranges as (start, stop, cause)."""
    records, missing = [], []
    for event in archive.read(topic, Selection(**filters), resume_at or {}).events(skip_missing=skip_missing):
        if isinstance(event, MissingRecords):
            missing.append((event.start, event.stop, event.cause))
        else:
            records += map(Record, *event.records.columns)
    return records, missing
