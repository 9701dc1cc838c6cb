"""A partition without any batch has no leader epoch. Consumers must still reach its end."""

import confluent_kafka
import pytest

from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import until
from kit.servers.archive_daemon import serving
from tierd.base.ids import Uuid
from tierd.remote.format.topic_files import TopicFile, put_topic

pytestmark = pytest.mark.e2e


def test_librdkafka_reaches_the_end_of_an_empty_partition(tmp_path):
    bucket = in_folder(tmp_path / "bucket").bucket
    topic = TopicFile(topic="t", topic_id=Uuid(b"t" * 16), partitions=1, config={}, created_ms=1, epoch=0)
    put_topic(bucket.store, bucket.keys, topic)
    with serving(tmp_path / "bucket", tmp_path / "state") as archive:
        address = "{}:{}".format(*archive.address)
        consumer = confluent_kafka.Consumer(
            {"bootstrap.servers": address, "group.id": "g", "enable.partition.eof": True}
        )
        try:
            consumer.assign([confluent_kafka.TopicPartition("t", 0, confluent_kafka.OFFSET_BEGINNING)])
            event = until("end of partition", lambda: consumer.poll(0.1), timeout_s=30)
            assert (event.error().code(), event.offset()) == (confluent_kafka.KafkaError._PARTITION_EOF, 0)
            assert consumer.get_watermark_offsets(confluent_kafka.TopicPartition("t", 0), cached=True) == (0, 0)
        finally:
            consumer.close()
