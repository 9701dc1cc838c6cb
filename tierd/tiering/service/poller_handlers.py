"""The tierer's handlers for the bucket poller, which runs in archive mode and watch mode."""

from tierd.ipc.rpc import Call
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.inventory.bucket_poller import BucketPoller
from tierd.tiering.service import messages as m
from tierd.tiering.service.process import TiererProcess


def register_poller_handlers(process: TiererProcess, poller: BucketPoller) -> None:
    async def poll_topics(request: m.PollTopics, _: Call) -> m.TopicChanges:
        return m.TopicChanges(*await poller.wait_for_changes(), complete=poller.is_drained)

    async def get_fleet(request: m.GetFleet, _: Call) -> m.Fleet:
        bucket = poller.bucket
        unreadable: dict[int, str] = {}
        nodes = await bucket.transfers.run(lambda: tuple(read_nodes(bucket.store, bucket.keys, unreadable.__setitem__)))
        return m.Fleet(nodes, poller.owners, unreadable)

    process.rpc.register(m.PollTopics.handled_by(poll_topics), m.GetFleet.handled_by(get_fleet))


def register_archive_handlers(process: TiererProcess, poller: BucketPoller) -> None:
    async def open_archive(request: m.OpenArchive, _: Call) -> tuple[ArchivedTopic, ...]:
        topics = await poller.open()
        process.spawn(poller.run())
        return topics

    process.rpc.register(m.OpenArchive.handled_by(open_archive))
