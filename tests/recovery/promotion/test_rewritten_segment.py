"""A promotion whose cut is inside a segment that was rewritten in the bucket."""

from kit.harnesses.rewriting import COMPACTED, run_with_log
from tierd.base.ids import Uuid
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.recovery.handover import plan_export
from tierd.recovery.promotion.procedure import SliceUploader, _truncate
from tierd.remote.format.claims import OwnerClaim, TruncatedLog
from tierd.remote.format.rewrites import is_thinned, read_generation
from tierd.storage.fs.posix_disk import PosixDisk


def test_slice_before_the_cut_replaces_the_compacted_segment_and_its_sources(tmp_path):
    async def scenario(log):
        for number in range(6):
            log.put((b"hot", b"%d" % number), (b"%d" % number, b"live"))
            if number % 2:
                log.roll()
        await log.upload(evict=True)
        await log.compact()
        (segment,) = log.list_segments()
        uploader = SliceUploader(
            bucket=log.bucket,
            disk=PosixDisk(),
            resources=log.tierer.scheduler.runner.resources(),
            fence=OwnerClaim(epoch=9, incarnation=Uuid(b"i" * 16), holder="h", host="h", claimed_ms=0),
            require_owned=lambda: None,
            scratch=tmp_path,
        )
        (exported,) = plan_export(inventory := BucketInventory(log.bucket, Catalog.open(IN_MEMORY)), ()).partitions
        (topic,) = inventory.topics.values()
        inventory.catalog.close()
        cut = TruncatedLog(
            topic=topic.name, topic_id=topic.topic_id, partition=0, end=6, kept_segments=(segment.segment_id,)
        )
        _truncate(uploader, cut, topic.partitions[0], exported.table)

        (piece,) = log.list_segments()
        assert is_thinned(piece.segment_id)
        assert read_generation(piece.segment_id) > read_generation(segment.segment_id)
        assert [row[0] for row in log.read_committed()] == [1, 3, 5]
        assert [key for key in log.harness.objects() if key.endswith(".log")] == [piece.log_key]

    run_with_log(tmp_path, COMPACTED, scenario)
