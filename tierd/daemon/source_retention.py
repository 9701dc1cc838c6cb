"""Reads the retention limits of a mirror's source for the expiry warning. They are needed only during a backlog."""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping

from tierd.base.errors import TierdError
from tierd.broker.broker import Broker
from tierd.broker.monitoring.source import SourceMonitor
from tierd.kafka_client.client_properties import load_source_properties
from tierd.status.mirror_progress import MirrorProgress
from tierd.status.source_expiry import SourceRetention

log = logging.getLogger(__name__)

_TIMEOUT_S = 5.0


def create_source_monitor(broker: Broker, read_progress: Callable[[], MirrorProgress]) -> SourceMonitor:
    def read_retention(topics: Collection[str]) -> Mapping[str, SourceRetention]:
        from tierd.kafka_client.admin import create_admin  # slow to import

        try:
            properties = load_source_properties(broker.settings.mirror)
            described = create_admin(properties, _TIMEOUT_S).describe_configs(topics)
        except TierdError as error:
            log.warning("cannot read the source's retention settings: %s", error)
            return {}
        return {
            topic: SourceRetention.parse({name: entry.value for name, entry in entries.items()})
            for topic, entries in described.items()
            if isinstance(entries, Mapping)
        }

    return SourceMonitor(broker.partitions, read_progress, lambda topics: asyncio.to_thread(read_retention, topics))
