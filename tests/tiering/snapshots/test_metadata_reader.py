"""The reader of Kafka's metadata during a shutdown."""

import asyncio

import pytest

from tierd.base.clock import SystemClock
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.tiering.snapshots.metadata_reader import MetadataReader


def test_query_after_the_close_fails_like_an_outage():
    """Retention may still ask for a cleanup policy. Any other error would be fatal."""
    reader = MetadataReader(None, SystemClock(), lambda _: True)
    reader.close()
    with pytest.raises(ClusterUnavailable):
        asyncio.run(reader.run_in_thread(dict))
