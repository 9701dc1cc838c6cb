"""RPC handlers that report the topics found by polling the bucket, in archive mode and watch mode."""

from tierd.archive.inventory.bucket_poller import BucketPoller
from tierd.ipc.rpc import Call
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.status.views import ArchivedTopic
from tierd.tierer import messages as m
from tierd.tierer.kafka_topics import read_kafka_topics
from tierd.tierer.process import TiererProcess


def register_poller_handlers(process: TiererProcess, poller: BucketPoller) -> None:
    async def poll_topics(request: m.PollTopics, _: Call) -> m.TopicChanges:
        return m.TopicChanges(
            *await poller.wait_for_changes(), complete=poller.is_drained, awaits_bucket=poller.awaits_bucket
        )

    async def get_fleet(request: m.GetFleet, _: Call) -> m.Fleet:
        bucket = poller.bucket
        unreadable: dict[int, str] = {}
        nodes = await bucket.transfers.run(lambda: tuple(read_nodes(bucket.store, bucket.keys, unreadable.__setitem__)))
        return m.Fleet(nodes, poller.owners, unreadable)

    process.rpc.register(
        m.PollTopics.handled_by(poll_topics),
        m.GetFleet.handled_by(get_fleet),
        m.GetKafkaTopic.handled_by(lambda request, _: read_kafka_topics(poller.bucket, request.topic_id)),
    )


def register_archive_handlers(process: TiererProcess, poller: BucketPoller) -> None:
    async def open_archive(request: m.OpenArchive, _: Call) -> tuple[ArchivedTopic, ...]:
        topics = await poller.open()
        process.spawn(poller.run())
        return topics

    process.rpc.register(m.OpenArchive.handled_by(open_archive))
