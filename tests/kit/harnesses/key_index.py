"""Builds the key index of topic t in a bucket."""

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.harnesses.records import T0_MS, open_reader
from tierd.base.ids import Uuid
from tierd.query.key_indexer import index_topic
from tierd.remote.crc import crc32c
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


def keyed_log(batches, per_segment, records=1, key_of=lambda offset: b"k%d" % offset):
    """Return a PartitionBuilder, and the offset ranges of segments with *per_segment* batches.

    The topic id is fixed because it seeds the hashes. With a random one, a false positive can add a read to a lookup.
    """
    log, end, step = PartitionBuilder("t", topic_id=Uuid(bytes(range(1, 17)))), batches * records, per_segment * records
    for base in range(0, end, records):
        batch = [Record(offset, T0_MS + offset, key_of(offset), b"v") for offset in range(base, base + records)]
        log.batches.append(encode_batch(batch, leader_epoch=EPOCH))
    return log, [(base, base + step) for base in range(0, end, step)]


def run_index(bucket, directory, **options):
    with open_reader(bucket, directory) as archive:
        return index_topic(bucket, archive, "t", **options)


def index_keys(bucket):
    return [info.key for info in bucket.store.list(bucket.keys.index_folder)]


def store(bucket, key, raw):
    bucket.store.put(key, bytes(raw), crc32c=crc32c(raw))
