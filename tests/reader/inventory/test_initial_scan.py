"""The poller tells the broker when it has received the whole bucket, even an empty one."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.ids import Uuid
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket


@pytest.mark.parametrize(("topics", "drained"), [(0, [True]), (60, [False, True])])
def test_poller_is_drained_after_the_last_reply_of_the_first_scan(topics: int, drained: list[bool]) -> None:
    bucket = Bucket(MemoryStore(FakeClock()), Keys("p/"), "memory:")
    for number in range(1, topics + 1):
        topic_id = Uuid(number.to_bytes(16))
        file = TopicFile(topic=f"t{number}", topic_id=topic_id, partitions=1, config={}, created_ms=1, epoch=0)
        put_topic(bucket.store, bucket.keys, file)

    async def run(catalog: Catalog) -> None:
        inventory = BucketInventory(bucket, catalog)
        poller = BucketPoller(inventory, 1000, forget=lambda _: None)
        assert not poller.is_drained
        await poller.initial_scan()
        for expected in drained:
            async with asyncio.timeout(30):
                await poller.wait_for_changes()
            assert poller.is_drained is expected

    with closing(Catalog.open(Path(":memory:"))) as catalog:
        asyncio.run(run(catalog))
