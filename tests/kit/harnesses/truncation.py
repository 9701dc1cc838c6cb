"""A watched replica whose log Kafka truncates, and what readers then find in the bucket."""

import asyncio
from contextlib import closing, contextmanager

from kit.builders.kafka_replica import KafkaReplica
from kit.harnesses.records import read_all
from kit.harnesses.verify import VerifyHarness
from tierd.query.archive_reader import ArchiveReader
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.open_notices import read_open_notices
from tierd.storage.format import file_names


async def archive(watched, *sizes, **options):
    """Append and upload one closed segment of each size."""
    for size in sizes:
        watched.replica.append(size, **options)
        watched.replica.roll()
    await watched.commit()


def lose_disk(watched):
    """Replace the replica with an empty log in the next leader epoch."""
    old = watched.replica
    meta = (watched.root / "data/meta.properties").read_text()
    watched.replica = KafkaReplica(watched.root / "data", watched.clock, old.name)
    (watched.root / "data/meta.properties").write_text(meta)
    watched.replica.epochs = [(old.epochs[-1][0] + 1, 0)]
    checkpoint = watched.replica.directory / file_names.LEADER_EPOCH_CHECKPOINT
    checkpoint.write_text(f"0\n1\n{watched.replica.epochs[0][0]} 0\n")
    watched.report_ends()


async def restart_with_empty_log(watched):
    await watched.stop()
    lose_disk(watched)
    await watched.start()


@contextmanager
def _open_reader(watched, **options):
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        yield ArchiveReader(BucketInventory(watched.harness.bucket, catalog), **options)


def read_topics(watched, *, skip_missing=False, **options):
    """Return the values of `orders`, and those of each other topic that has any, in order of their first value."""
    with _open_reader(watched, **options) as reader:
        found = {name: read_all(reader, name, skip_missing=skip_missing)[0] for name in reader.contents(None).readable}
    values = {name: [bytes(record.value) for record in records] for name, records in found.items()}
    return values.pop("orders"), sorted(filter(None, values.values()))


def list_open_notices(watched):
    """Return what `status --remote` reports."""
    with _open_reader(watched) as reader:
        reader.inventory.scan()
        return read_open_notices(reader.inventory).notices


async def verify_deep(watched):
    """Return the verdict, and the offsets of all findings."""
    report = await asyncio.to_thread(VerifyHarness(watched.harness.bucket))
    ranges = (item for partition in report.checkpoint.reports for item in partition.ranges)
    found = [(item.start, item.stop) for item in ranges if item.verdict != "OK"]
    return str(report.verdict), [*found, *report.problems, *report.warnings]


def values(start, stop, epoch=0):
    """Return what `KafkaReplica` writes at these offsets."""
    return [b"%d in %d" % (offset, epoch) for offset in range(start, stop)]
