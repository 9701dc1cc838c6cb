"""What a tombstone records about the partitions of its topic."""

from contextlib import closing

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.remote.format.topic_files import TopicFile
from tierd.tiering.upload.head_writer import with_deadline

TOPIC_ID = Uuid(bytes(range(16)))


def test_tombstone_names_a_partition_whose_records_have_all_expired():
    """Its head had existed, so `--as-of` must miss that head after a purge."""
    file = TopicFile(topic="t", topic_id=TOPIC_ID, partitions=3, config={}, created_ms=0, epoch=0, deleted_ms=1)
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        for number, (start, stop) in enumerate([(4, 10), (10, 10), (0, 0)]):
            catalog.ensure_partition(part := PartitionId(TOPIC_ID, number), "t")
            catalog.set_copied_to(part, stop)
            catalog.set_log_start(part, start)
        assert with_deadline(file, catalog).deleted_offsets == {0: (4, 10), 1: (10, 10)}
