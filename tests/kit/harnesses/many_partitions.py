"""Helpers for tierer tests with several partitions: setup, and checks of the requests that reach the store."""

import shutil
import threading
from collections.abc import Callable

from kit.fakes.local_tier import view_of
from kit.fakes.memory_store import RequestHook
from kit.golden import golden
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.remote_segment import TopicState
from tierd.storage.view import PartitionView

_BARRIER_TIMEOUT_S = 20


async def upload_partitions(
    harness: TiererHarness, count: int, settings: TopicSettings = SETTINGS
) -> list[PartitionView]:
    """Open the tierer with *count* copies of a recorded partition, all of one topic, and upload them."""
    views = []
    for number in range(count):
        directory = harness.root / "data" / f"codec-none-{number}"
        shutil.copytree(golden("kafka") / "clean" / "codec-none-0", directory)
        views.append(view := view_of(directory, settings))
        harness.local.views[view.id] = view
    topic = TopicState(topic="codec-none", topic_id=views[0].id.topic_id, partitions=count, config={}, created_ms=1)
    await harness.open(run_identity(), topics=(topic,))
    await harness.copy()
    return views


def record_requests(harness: TiererHarness, then: RequestHook = lambda operation, key: None) -> list[tuple[str, str]]:
    """Return a list that receives the operation and key of each later request, before *then* is called with them."""
    requests: list[tuple[str, str]] = []

    def record(operation: str, key: str) -> None:
        requests.append((operation, key))
        then(operation, key)

    harness.store.before = record
    return requests


def segment_listings(requests: list[tuple[str, str]]) -> list[str]:
    return [key for operation, key in requests if operation == "list" and "/tierd/" not in key]


def require_overlap(count: int, matches: Callable[[str, str], bool]) -> RequestHook:
    """Return a hook that fails unless the first *count* matching requests are in flight together."""
    barrier, tickets = threading.Barrier(count), threading.Semaphore(count)

    def hook(operation: str, key: str) -> None:
        if matches(operation, key) and tickets.acquire(blocking=False):
            barrier.wait(_BARRIER_TIMEOUT_S)

    return hook
