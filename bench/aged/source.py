"""Starts the Kafka that an aged archive came from. It still has the last segments of each partition."""

from bench.aged.archive import CLUSTER_ID, AgedArchive
from bench.aged.generate import encode_epochs_until
from bench.archive.workload import TOPIC
from bench.mirror.source import wait_served
from bench.reading.generate import TOPIC_ID
from kit.servers import kafka as kafka_kit
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import encode_partition_metadata, parse_meta_properties

_KEPT_HOURS = 2


def start_source(kafka: kafka_kit.Kafka, archive: AgedArchive) -> kafka_kit.Kafka:
    """Format and start *kafka*, and wait until it leads all partitions, in a later epoch than the archive's."""
    kafka.configure()
    kafka_kit.java(
        "kafka.tools.StorageTool", "format", "--standalone", "-t", str(CLUSTER_ID), "-c", kafka.configuration
    )
    directory_id = parse_meta_properties((kafka.data / file_names.META_PROPERTIES).read_bytes()).directory_id
    topic = (TOPIC, TOPIC_ID, archive.partitions, archive.epochs[-1].epoch + 1)
    kafka_kit.java(
        *kafka_kit.prepare_program("Bootstrap"), *map(str, (kafka.data, kafka_kit.NODE_ID, directory_id, *topic))
    )
    files = _encode_partition(archive)
    for partition in range(archive.partitions):
        (directory := kafka.data / f"{TOPIC}-{partition}").mkdir()
        for name, data in files.items():
            (directory / name).write_bytes(data)
    wait_served(kafka.start().address, TOPIC, archive.partitions, archive.end_offset)
    return kafka


def _encode_partition(archive: AgedArchive) -> dict[str, bytes]:
    """Return the files of a partition directory. Kafka builds the indexes."""
    files = {
        file_names.PARTITION_METADATA: encode_partition_metadata(TOPIC_ID),
        file_names.LEADER_EPOCH_CHECKPOINT: encode_epochs_until(archive, archive.hours - 1),
        f"{archive.end_offset:020d}.log": b"",
    }
    for hour in range(archive.hours)[-_KEPT_HOURS:]:
        batches = archive.topic.encode_segment(0, hour, archive.epoch_at(hour))
        files[f"{archive.offset_at(hour):020d}.log"] = b"".join(batch for _, batch in batches)
    return files
