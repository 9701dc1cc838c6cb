"""An own mode tierer whose partitions have many hourly segments, all of them only in the bucket."""

import os
from dataclasses import replace

from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.catalog.schema import CatalogSegment, CopyState, layout_from_ranges
from tierd.remote.format.heads import read_head
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.store import ByteRange
from tierd.tiering.retention.preview import remote_only_view

HOUR_MS = 3_600_000
RECORDS = 10
SEGMENT_BYTES = 4
TOPIC_ID = Uuid(bytes(range(16)))


def build_row(part, base, next_base, time_ms=1, size_bytes=SEGMENT_BYTES):
    name = SegmentName("aged", part.topic_id, part.partition, base, Uuid(os.urandom(16)))
    remote = RemoteSegment(
        part=part,
        topic=name.topic,
        base=base,
        next_base=next_base,
        segment_id=name.segment_id,
        stem=KEYS.stem(name),
        size_bytes=size_bytes,
        indexes_bytes=SEGMENT_BYTES,
        log_etag=None,
        indexes_etag=None,
        log_crc=None,
        indexes_crc=None,
        layout=layout_from_ranges([ByteRange(at, at + 1) for at in range(SEGMENT_BYTES)]),
        largest_timestamp_ms=time_ms,
        largest_timestamp_offset=base,
        smallest_timestamp_ms=time_ms,
        append_ms=time_ms,
        epochs=(EpochStart(0, base),),
    )
    return CatalogSegment(remote=remote, state=CopyState.COPY_FINISHED, manifest_bytes=SEGMENT_BYTES, records=RECORDS)


async def open_aged(harness, segments, partitions=1, settings=SETTINGS):
    """Open the tierer with *segments* in each partition, the last of which is an hour old. Return the partitions."""
    topic = TopicState(topic="aged", topic_id=TOPIC_ID, partitions=partitions, config={}, created_ms=1)
    await harness.open(run_identity(), topics=(topic,))
    parts = [PartitionId(TOPIC_ID, number) for number in range(partitions)]
    first_ms = harness.clock.now_ms() - segments * HOUR_MS
    for part in parts:
        view = remote_only_view(part, TopicPartition("aged", part.partition), settings, 0, segments * RECORDS)
        harness.local.views[part] = view = replace(view, leader_epoch=harness.tierer.context.claim.epoch)
        harness.tierer.partition_changed(view)
        rows = [build_row(part, n * RECORDS, (n + 1) * RECORDS, first_ms + n * HOUR_MS) for n in range(segments)]
        harness.catalog.mark_copy_finished(*rows)
        for row in rows:
            for kind in ObjectKind:
                harness.store.keep(row.remote.stem + kind, bytes(SEGMENT_BYTES), None)
    await harness.tierer.publisher.flush()
    return parts


async def restart(harness):
    """Close the tierer, and return a new one with the same catalog, bucket and logs."""
    await harness.close()
    again = TiererHarness(harness.root, harness.store, harness.clock, remote=harness.options.remote)
    epoch = harness.tierer.context.claim.epoch
    again.local.views = {part: replace(view, leader_epoch=epoch) for part, view in harness.local.views.items()}
    await again.open(run_identity(), local_epoch=epoch, is_clean=True)
    return again


def unload(harness, part):
    """Remove the rows of the head's pages from the catalog, as a recovery leaves it."""
    pages = read_head(harness.store, KEYS, "aged", part.topic_id, part.partition).head.pages
    assert pages
    with harness.catalog._commit() as db:
        db.execute("DELETE FROM segments WHERE partition = ? AND base < ?", (part.partition, pages[-1].stop))
    harness.catalog.pages.set_unloaded(part, pages)


def record_query_sizes(harness, monkeypatch):
    """Return a list that receives the number of rows of each later query of the catalog."""
    sizes = []
    reader = harness.catalog._reader

    class CountingReader:
        close = reader.close

        def execute(self, query, values):
            self._rows = reader.execute(query, values).fetchall()
            if "FROM blocks" not in query:
                sizes.append(len(self._rows))
            return self

        def fetchall(self):
            return self._rows

    monkeypatch.setattr(harness.catalog, "_reader", CountingReader())
    return sizes
