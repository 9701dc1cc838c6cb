"""The topics that a host without a registry takes from the bucket."""

from contextlib import closing
from pathlib import Path

import pytest

from tierd.base.ids import Uuid
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import TopicState
from tierd.tiering.startup.bucket_reconciler import recover_topics


@pytest.mark.parametrize(("stored", "recovered"), [(3, 3), (2**31 - 1, MAX_PARTITIONS)])
def test_partition_count_of_a_topic_file_is_limited(stored, recovered):
    with closing(Catalog.open(Path(":memory:"))) as catalog:
        catalog.set_topic(TopicState(topic="t", topic_id=Uuid(b"t" * 16), partitions=stored, config={}, created_ms=1))
        assert [topic.partitions for topic in recover_topics(catalog)] == [recovered]
