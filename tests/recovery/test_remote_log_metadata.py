"""Compares the generated `__remote_log_metadata` records with those that Kafka wrote."""

import pytest

from kit.builders.aiven_buckets import VARIANTS, manifests
from kit.golden import golden
from tierd.base.ids import PartitionId, Uuid
from tierd.recovery.handover import metadata_partition, segment_copied
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records

# The results of Kafka 4.3.1's RemoteLogMetadataTopicPartitioner for 1, 3, 50 and 2^31 - 1 partitions.
PARTITIONS = {
    ("pysNnPZjQveUrPTnyXRpQQ", 0): (0, 2, 31, 1631494781),
    ("pysNnPZjQveUrPTnyXRpQQ", 1): (0, 2, 16, 1883296616),
    ("pysNnPZjQveUrPTnyXRpQQ", 4096): (0, 1, 16, 556086766),
    ("GJBOKdTUQMG9eURxnMNb5A", 0): (0, 0, 0, 974005050),
    ("GJBOKdTUQMG9eURxnMNb5A", 7): (0, 1, 27, 15200827),
    ("-_________-_________-A", 0): (0, 1, 33, 465744733),
    ("-_________-_________-A", 4096): (0, 0, 21, 2015153421),
    ("AAAAAAAAAAAAAAAAAAAAAQ", 7): (0, 2, 46, 324980546),
    ("AAAAAAAAAAAAAAAAAAAAAQ", 4096): (0, 1, 27, 1143843277),
}


def recorded(variant: str) -> list[bytes]:
    raw = (golden("aiven") / f"local-{variant}" / "__remote_log_metadata-0" / f"{0:020d}.log").read_bytes()
    batches = [(header, raw[at : at + header.size_bytes]) for at, header in iter_batches(raw)]
    return [record.value or b"" for header, batch in batches for record in iter_records(batch, header)]


@pytest.mark.parametrize("variant", VARIANTS)
def test_records_match_those_written_by_kafka(variant: str) -> None:
    """Two fields of COPY_FINISHED differ: its time is not recorded, and Kafka's custom metadata repeats the key."""
    found = recorded(variant)
    generated = [
        record for path in manifests(variant) for record in segment_copied(parse_manifest(path.read_bytes(), ""))
    ]
    assert generated[::2] == found[::2]
    for mine, theirs in zip(generated[1::2], found[1::2], strict=True):
        broker_at = len(mine) - 11 - 4  # the last fields: broker, 4 bytes, time, 8, custom metadata, state and tags
        assert mine[: broker_at + 4] == theirs[: broker_at + 4]
        assert mine[-3:] == b"\0\1\0"
        assert theirs[broker_at + 12 :] == b"\0\1\0" or (variant == "txn-enc" and theirs.endswith(b"\1\0"))


def test_metadata_partition_matches_kafkas_partitioner() -> None:
    for (topic_id, number), expected in PARTITIONS.items():
        part = PartitionId(Uuid.parse(topic_id), number)
        assert tuple(metadata_partition(part, n) for n in (1, 3, 50, 2**31 - 1)) == expected
