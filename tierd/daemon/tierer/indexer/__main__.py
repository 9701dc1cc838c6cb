"""Entry point of the indexer process. The tierer runs it as `python -m tierd.daemon.tierer.indexer --fd N`."""

import asyncio
import os

from tierd.base.log_output import configure_logging
from tierd.config.model import RemoteSettings, Settings
from tierd.daemon.tierer.indexer.schedule import IndexResult, extend_index
from tierd.ipc.child_main import child_arguments, run_child
from tierd.query.key_indexer import index_topic, open_for_indexing
from tierd.query.records.events import MissingCause, MissingRecords


def _index(remote: RemoteSettings, topic: str, partitions: tuple[int, ...]) -> IndexResult:
    assert remote.url is not None
    with open_for_indexing(Settings.model_construct(remote=remote), remote.url) as (bucket, archive):
        archived = archive.topic(topic).partitions
        partitions = tuple(n for n in partitions if n < len(archived))
        missing: list[MissingRecords] = []
        report = index_topic(bucket, archive, topic, partitions, on_missing=missing.extend)
    damaged = (item for item in missing if item.cause in (MissingCause.CORRUPT, MissingCause.GAP))
    return IndexResult(report, tuple((item.partition, item.start, item.stop) for item in damaged if item.stop))


if __name__ == "__main__":
    arguments = child_arguments("tierd.daemon.tierer.indexer").parse_args()
    configure_logging(arguments.log_level, arguments.log_format, "indexer")
    os.nice(10)
    route = extend_index.handled_by(lambda *arguments: asyncio.to_thread(_index, *arguments))
    run_child("the indexer", arguments.fd, lambda rpc, _: rpc.register(route))
