"""Limits how many large responses of each API are built at once.

Each one takes event loop time and many MiB until it is encoded. Hundreds at once would starve other requests for
seconds, even though each yields regularly.
"""

import asyncio
from collections import defaultdict
from typing import Any, Final

from tierd.base.ids import Uuid
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.wire.api_versions import ApiKey
from tierd.wire.header import RequestHeader

LARGE_RESPONSE_ROWS: Final = 200
"""A response with more rows than this, including nested rows, is large."""
_MAX_CONCURRENT: Final = 2
_MAX_TOPICS_COUNTED: Final = 20
_ALWAYS_LIMITED: Final[frozenset[int]] = frozenset(
    {
        ApiKey.LIST_GROUPS,
        ApiKey.DESCRIBE_GROUPS,
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        ApiKey.LIST_TRANSACTIONS,
        ApiKey.DESCRIBE_PRODUCERS,
        ApiKey.DESCRIBE_CONFIGS,
        ApiKey.LIST_CONFIG_RESOURCES,
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        ApiKey.DESCRIBE_LOG_DIRS,
        ApiKey.DESCRIBE_ACLS,
        ApiKey.DESCRIBE_CLIENT_QUOTAS,
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
    }
)
"""Occasional requests from admin tools. They only list state, and wait for nothing except its initial load."""
_METADATA: Final = int(ApiKey.METADATA)


class LargeResponseLimiter:
    """Limits how many large responses are built at once, with one semaphore per API. Event loop thread only."""

    def __init__(self, partitions: PartitionManager) -> None:
        self._partitions = partitions
        self._semaphores: defaultdict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(_MAX_CONCURRENT))

    def semaphore_for(self, header: RequestHeader, request: Any) -> asyncio.Semaphore | None:
        """Return the semaphore to hold until the response is encoded, or None if the request is not limited.

        Clients request metadata for a few topics all the time, so Metadata is limited only for many partitions.
        """
        key = header.api_key
        is_large = key == _METADATA and self._estimate_rows(header, request.topics) > LARGE_RESPONSE_ROWS
        return self._semaphores[key] if is_large or key in _ALWAYS_LIMITED else None

    def _estimate_rows(self, header: RequestHeader, topics: Any) -> int:
        if topics is None or (not topics and header.version == 0):
            return sum([topic.row.partitions for topic in self._partitions.topics()])
        if len(topics) > _MAX_TOPICS_COUNTED:
            return LARGE_RESPONSE_ROWS + 1
        found = [self._find_topic(row) for row in topics]
        return sum([topic.row.partitions for topic in found if topic is not None])

    def _find_topic(self, row: Any) -> Topic | None:
        topic_id = getattr(row, "topic_id", None)
        if row.name is None and topic_id is not None:
            return self._partitions.topic_by_id(Uuid(topic_id.bytes))
        return self._partitions.topic(row.name or "")
