"""Times the Kafka APIs that touch a partition's archive or its size."""

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, ResourceType
from kio.schema.describe_log_dirs.v4 import request as log_dirs_api
from kio.schema.describe_producers.v0 import request as producers_api
from kio.schema.describe_topic_partitions.v0 import request as describe_api
from kio.schema.metadata.v12 import request as metadata_api
from kio.schema.offset_for_leader_epoch.v4 import request as epoch_api

from bench.aged import client
from bench.aged.session import Session, check
from bench.archive.workload import TOPIC
from kit.harnesses import daemon_ops


def measure_reading_apis(session: Session) -> None:
    """Each request names all partitions."""
    archive = session.archive
    partitions, end = range(archive.partitions), archive.end_offset
    special_offsets = {
        "earliest": (client.EARLIEST, 0),
        "latest": (client.LATEST, end),
        "largest timestamp": (client.MAX_TIMESTAMP, end - archive.topic.batch_records),
        "earliest local": (client.EARLIEST_LOCAL, end),
        "latest tiered": (client.LATEST_TIERED, end - 1),
    }
    for name, (timestamp, offset) in special_offsets.items():
        with session.step(f"ListOffsets, {name}") as result:
            check("offsets", set(client.list_offsets(session, result, partitions, timestamp)), {offset})
    with session.step("Fetch, old, `read_uncommitted`") as result:
        check("offsets", set(client.fetch(session, result, partitions, 0, client.READ_UNCOMMITTED)), {0})
    with session.step("OffsetForLeaderEpoch"):
        parts = tuple(epoch_api.OffsetForLeaderPartition(partition=number, leader_epoch=0) for number in partitions)
        topic = epoch_api.OffsetForLeaderTopic(topic=TOPIC, partitions=parts)
        answers = client.call(session, epoch_api.OffsetForLeaderEpochRequest(topics=(topic,))).topics[0].partitions
        expected = archive.epochs[1].start if archive.epochs[1:] else end
        check("end offsets", {answer.end_offset for answer in answers}, {expected})
    with session.step("Metadata"):
        response = client.call(
            session, metadata_api.MetadataRequest(topics=None, include_topic_authorized_operations=False)
        )
        check("partitions", [len(item.partitions) for item in response.topics if item.name == TOPIC], [len(partitions)])
    with AdminClient({"bootstrap.servers": session.address, "log_level": 3}) as admin:
        with session.step("DescribeConfigs"):
            for future in admin.describe_configs([ConfigResource(ResourceType.TOPIC, TOPIC)]).values():
                check("cleanup.policy", future.result()["cleanup.policy"].value, "delete")
        with session.step("DescribeCluster"):
            check("nodes", len(admin.describe_cluster().result().nodes), 1)
    with session.step("DescribeTopicPartitions"):
        request = describe_api.DescribeTopicPartitionsRequest(topics=(describe_api.TopicRequest(name=TOPIC),))
        check("partitions", len(client.call(session, request).topics[0].partitions), len(partitions))
    with session.step("DescribeLogDirs"):
        check("error", client.call(session, log_dirs_api.DescribeLogDirsRequest(topics=None)).error_code, 0)
    with session.step("DescribeProducers"):
        topic = producers_api.TopicRequest(name=TOPIC, partition_indexes=tuple(partitions))
        answers = client.call(session, producers_api.DescribeProducersRequest(topics=(topic,))).topics[0].partitions
        check("errors", {answer.error_code for answer in answers}, {0})


def measure_changing_apis(session: Session) -> None:
    """The last step deletes the topic."""
    archive = session.archive
    admin = AdminClient({"bootstrap.servers": session.address, "log_level": 3})
    limits = {"request_timeout": session.timeout_s, "operation_timeout": session.timeout_s}
    with session.step("IncrementalAlterConfigs, a size limit"):
        daemon_ops.alter(session, TOPIC, retention_bytes=str(1 << 50))
    for name, hour in {"one segment": 1, "half": archive.hours // 2}.items():
        with session.step(f"DeleteRecords, {name}"):
            starts = [TopicPartition(TOPIC, number, archive.offset_at(hour)) for number in range(archive.partitions)]
            answers = admin.delete_records(starts, **limits).values()
            check("log start offsets", {answer.result().low_watermark for answer in answers}, {archive.offset_at(hour)})
    with session.step("CreateTopics"):
        daemon_ops.create(session, "new")
    with session.step("CreatePartitions"):
        admin.create_partitions([NewPartitions(TOPIC, archive.partitions + 1)], **limits)[TOPIC].result()
    with session.step("DeleteTopics"):
        admin.delete_topics([TOPIC], **limits)[TOPIC].result()


def measure_produce(session: Session) -> None:
    with session.step("Produce"):
        client.produce(session.address, session.archive.partitions)
