"""Loads the logs of a data directory in parallel."""

from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic import TopicSettings
from tierd.storage.context import LogContext
from tierd.storage.loader import Checkpoints, LoadedLog, load_log, pending
from tierd.storage.progress import Meter

THREADS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A partition directory and the inputs needed to load it."""

    name: TopicPartition
    topic_id: Uuid
    directory: Path
    settings: TopicSettings
    given: Checkpoints


def open_logs(context: LogContext, found: Sequence[Found], meter: Meter) -> list[LoadedLog]:
    """Load the partitions in parallel; CRC checks and disk reads release the GIL. The first error cancels the other
    loads and is raised."""
    for partition in found:
        meter.expect(*pending(partition.directory, partition.given))
    meter.begin()

    def load(partition: Found) -> LoadedLog:
        loaded = load_log(
            context, partition.directory, partition.name, partition.topic_id, partition.settings, partition.given, meter
        )
        meter.log_done()
        return loaded

    with ThreadPoolExecutor(THREADS, thread_name_prefix="open") as threads:
        futures = [threads.submit(load, partition) for partition in found]
        done, _ = wait(futures, return_when=FIRST_EXCEPTION)
        if any(future.exception() for future in done):
            meter.stop()
            threads.shutdown(wait=False, cancel_futures=True)
    failed = [future for future in done if future.exception()]
    return [future.result() for future in failed or futures]
