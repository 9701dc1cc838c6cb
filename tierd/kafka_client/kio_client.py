"""The client of `ClusterRequests`, which limits the time of each request, including that of connecting."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from tierd.kafka_client.cluster_connections import ClusterConnections
from tierd.kafka_client.messages import Api, build_request, decode_response
from tierd.kafka_client.source_cluster import ClusterMetadata, RequestFailed

_CONNECT_ATTEMPTS: Final = 2


class KioClient(ClusterConnections):
    """Methods raise RequestFailed. After `disconnect`, it can be used on another event loop."""

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        super().__init__(properties)
        self._timeout_s = timeout_s

    @property
    def broker_ids(self) -> list[int]:
        return sorted(self._metadata.brokers)

    async def connect(self) -> ClusterMetadata:
        """Find a broker that responds, and learn the addresses of the others."""
        for _ in self._metadata_servers[:_CONNECT_ATTEMPTS]:
            try:
                async with asyncio.timeout(self._timeout_s):
                    return await self.fetch_metadata([])
            except TimeoutError:
                self._metadata_servers.append(self._metadata_servers.pop(0))
        raise RequestFailed(f"no broker responded within {self._timeout_s:g} s")

    def disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def send(self, api: Api, broker_id: int | None = None, **fields: object) -> Any:
        """Send a request to one broker or to any, and return kio's response. See `build_request`."""
        connection = self._connection(*self._last_server) if broker_id is None else self._broker(broker_id)
        request = build_request(api, **fields)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await connection.send(request, decode_response)
        except TimeoutError:
            reason = f"no response to {request.name} within {self._timeout_s:g} s"
            raise RequestFailed(connection.format_error(reason)) from None
