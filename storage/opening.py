"""Loads the logs of a data directory in parallel."""

from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic import TopicSettings
from tierd.storage.context import LogContext
from tierd.storage.loader import LoadedLog, PartitionCheckpoints, estimate_recovery, load_log
from tierd.storage.progress import LoadProgressMeter

LOAD_THREADS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionToLoad:
    """A partition directory and the inputs needed to load it."""

    name: TopicPartition
    topic_id: Uuid
    directory: Path
    settings: TopicSettings
    given: PartitionCheckpoints


def load_logs(context: LogContext, found: Sequence[PartitionToLoad], meter: LoadProgressMeter) -> list[LoadedLog]:
    """Load the partitions in parallel; CRC checks and disk reads release the GIL. The first error cancels the other
    loads and is raised."""
    for partition in found:
        meter.expect(*estimate_recovery(partition.directory, partition.given))
    meter.begin()

    def load(partition: PartitionToLoad) -> LoadedLog:
        loaded = load_log(
            context, partition.directory, partition.name, partition.topic_id, partition.settings, partition.given, meter
        )
        meter.log_done()
        return loaded

    with ThreadPoolExecutor(LOAD_THREADS, thread_name_prefix="open") as threads:
        futures = [threads.submit(load, partition) for partition in found]
        done, _ = wait(futures, return_when=FIRST_EXCEPTION)
        if any(future.exception() for future in done):
            meter.stop()
            threads.shutdown(wait=False, cancel_futures=True)
    failed = [future for future in done if future.exception()]
    return [future.result() for future in failed or futures]
