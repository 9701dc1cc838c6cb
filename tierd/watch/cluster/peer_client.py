"""Asks the other brokers for their view of the cluster. Blocking, and not thread-safe.

A broker that is cut off from its cluster keeps reporting itself as the leader, with its last end offsets.
"""

from collections.abc import Mapping
from typing import Final

from confluent_kafka import KafkaException
from confluent_kafka.admin import ClusterMetadata

from tierd.kafka_client.admin import KafkaAdmin, create_admin

_ATTEMPTS: Final = 3
"""librdkafka chooses the broker that responds. A new client starts with one of its bootstrap servers."""


class PeerClient:
    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        self.properties = properties
        """Any thread may replace them."""
        self._timeout_s = timeout_s
        self._admin: KafkaAdmin | None = None
        self._admin_properties: Mapping[str, str] = {}

    def fetch_metadata(self, node: int | None, addresses: Mapping[int, str]) -> ClusterMetadata | None:
        """Return the metadata of a broker other than *node*, or None if none responds. *addresses* are by broker id."""
        servers = ",".join(address for broker, address in sorted(addresses.items()) if broker != node)
        if not servers:
            return None
        wanted = {**self.properties, "bootstrap.servers": servers}
        if self._admin is None or wanted != self._admin_properties:
            if self._admin is not None:
                self._admin.close()
            self._admin = create_admin(wanted, self._timeout_s)
            self._admin_properties = wanted
        for _ in range(_ATTEMPTS):
            try:
                metadata = self._admin.fetch_metadata()
            except KafkaException:
                self._admin.close()  # librdkafka would keep choosing a frozen broker
                return None
            if metadata.orig_broker_id != node:
                return metadata
            self._admin.close()
        return None
