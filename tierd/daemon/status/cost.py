"""Collects the bucket usage and its price, for `tierd cost` and the status page."""

from typing import Any

from tierd.broker.broker import Broker
from tierd.config.modes import mode_of
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.admin.cost_report import cost_document
from tierd.tiering.core.bucket_usage import month_of


async def query_cost(
    broker: Broker, tierer: TiererClient, *, month: str | None, by_topic: bool = True
) -> dict[str, Any]:
    """Return the document of `tierd cost`. It makes no bucket requests."""
    settings = broker.settings
    month = month or month_of(broker.partitions.clock.now_ms())
    used = await tierer.call_while_responsive(m.GetUsage(month, by_topic=by_topic))
    stored = await tierer.call_while_responsive(m.GetStored(by_topic)) if mode_of(settings).writes_bucket else ()
    storage_class = settings.remote.s3.storage_class.log  # `.log` objects hold nearly all bytes
    return cost_document(settings.prices, used, stored, month=month, storage_class=storage_class)
