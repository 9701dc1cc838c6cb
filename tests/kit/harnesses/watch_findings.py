"""Kafka's retention and compaction on a watched replica, and what the bucket then reports as lost or unverified."""

from dataclasses import replace

from kit.builders.kafka_log_dirs import remove_segment
from tierd.base.offset_ranges import uncovered
from tierd.reader.inventory.open_notices import read_unverified_ranges
from tierd.storage.format import file_names
from tierd.storage.format.batch import iter_batches


def write(replica, *sizes, **options):
    """Append one closed segment of each size."""
    for size in sizes:
        replica.append(size, **options)
        replica.roll()


def expire(replica, start):
    """Delete the segments below *start*, and trim the leader epochs as Kafka does."""
    for base in [base for base in replica.bases if base < start]:
        remove_segment(replica.directory, base)
        replica.bases.remove(base)
    first = [epoch for epoch, offset in replica.epochs if offset <= start][-1]
    replica.epochs = [(first, start), *(entry for entry in replica.epochs if entry[1] > start)]
    lines = "".join(f"{epoch} {offset}\n" for epoch, offset in replica.epochs)
    path = replica.directory / file_names.LEADER_EPOCH_CHECKPOINT
    path.unlink()
    path.write_text(f"0\n{len(replica.epochs)}\n{lines}")


def compact(replica, base, removed):
    """Replace a closed segment by one without the batches at the offsets *removed*."""
    path = replica.directory / file_names.log_file(base)
    raw = path.read_bytes()
    kept = (raw[at : at + header.size_bytes] for at, header in iter_batches(raw) if header.base_offset not in removed)
    remove_segment(replica.directory, base)
    path.write_bytes(b"".join(kept))
    (replica.directory / file_names.index_file(base)).touch()


def lead(watched, replica=None, *, log_start=None):
    """Have the cluster report the node as the leader of *replica*, with its offsets."""
    replica = replica or watched.replica
    start = replica.bases[0] if log_start is None else log_start
    watched.cluster.leaders[replica.name] = watched.node
    watched.cluster.end_offsets[replica.name] = replace(replica.ends(), log_start=start)


async def settle(*nodes):
    """Upload everything, and let the delays for filling gaps and recording losses pass."""
    for _ in range(3):
        for node in nodes:
            await node.cycle(400_000)
            await node.tierer.pipeline.topic_ends.run_once()
            await node.tierer.publisher.flush()


def list_gaps(watched):
    """Return the topic, partition, start and stop of each range that a head lacks."""
    watched.harness.inventory.scan()
    return sorted(
        (head.topic, head.partition, *span)
        for head in watched.harness.inventory.heads.values()
        for span in uncovered(head.spans, head.log_start, head.copied_to or 0)
    )


def list_unverified(watched):
    ranges = read_unverified_ranges(watched.harness.bucket)
    return [(item.topic, item.partition, item.start, item.stop, item.reason) for item in ranges]
