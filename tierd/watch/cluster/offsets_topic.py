"""Reads the partitions of `__consumer_offsets` that the watched broker leads, from its files."""

import os
from bisect import bisect_right
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import TopicPartition
from tierd.config.topic_names import OFFSETS_TOPIC
from tierd.storage.format.file_names import Suffix, partition_directory
from tierd.storage.recovery.directory_inspection import resolve_files
from tierd.tiering.snapshots.commit_source import (
    PARTITION_READ_BYTES,
    READ_BYTES,
    LogEnd,
    OffsetsTopicDenied,
    OffsetsTopicState,
)
from tierd.tiering.upload.batch_validator import LogFile, open_log
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.kafka_checkpoints import is_in_epoch


class WatchedOffsetsTopic:
    """Implements `OffsetsTopicSource`."""

    def __init__(self, poller: ClusterPoller) -> None:
        self._poller = poller
        self._directories: dict[int, Path] = {}
        self._is_denied = False
        self._has_looked_up = False

    def close(self) -> None:
        """The connections belong to the poller."""

    async def describe(self) -> OffsetsTopicState:
        poller = self._poller
        if not (placements := poller.cluster.offsets_placements):
            await self._check_permission()
            return OffsetsTopicState()
        self._has_looked_up = False
        led = [number for number, placement in placements.items() if placement.leader == poller.broker.node]
        query = partial(self._query_ends, led, list(poller.broker.last_scan.seen))
        return OffsetsTopicState(len(placements), led, await poller.run_in_thread(query) if led else {})

    async def _check_permission(self) -> None:
        """Kafka lists no topic that the user may not describe, and reports the denial only for a request by name."""
        if self._is_denied or not self._has_looked_up:
            self._is_denied = await self._poller.run_in_thread(partial(self._poller.cluster.is_denied, OFFSETS_TOPIC))
            self._has_looked_up = True
        if self._is_denied:
            raise OffsetsTopicDenied(f"the Kafka user in watch.client lacks the Describe permission on {OFFSETS_TOPIC}")

    def _query_ends(self, numbers: Collection[int], log_dirs: Collection[Path]) -> dict[int, LogEnd]:
        """Omit the replicas that have not entered their leader's epoch, and may have other records. Blocking."""
        found = {}
        for name, ends in self._poller.cluster.ends([TopicPartition(OFFSETS_TOPIC, n) for n in numbers]).items():
            for directory in (log_dir / partition_directory(name) for log_dir in log_dirs):
                if not ends.high_watermark or is_in_epoch(directory, ends.leader_epoch):
                    self._directories[name.partition] = directory
                    found[name.partition] = LogEnd(ends.high_watermark, ends.leader_epoch)
        return found

    async def read(self, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        return await self._poller.run_in_thread(partial(self._read_files, offsets))

    def _read_files(self, offsets: Mapping[int, int]) -> dict[int, memoryview]:
        found: dict[int, memoryview] = {}
        for number, offset in offsets.items():
            if sum(map(len, found.values())) < READ_BYTES:
                with suppress(FileNotFoundError):  # the cleaner has just replaced a segment
                    found[number] = memoryview(read_batches(self._directories[number], offset))
        return found

    async def confirm_leaders(self) -> set[int]:
        placements, node = self._poller.cluster.offsets_placements, self._poller.broker.node
        led = {number for number, placement in placements.items() if placement.leader == node}
        doubtful = {TopicPartition(OFFSETS_TOPIC, number) for number in led if placements[number].in_sync - {node}}
        return led - {name.partition for name in await self._poller.find_unconfirmed(doubtful)}


def read_batches(directory: Path, offset: int) -> bytes:
    """Return whole batches from the first one that ends after *offset*. Raises CorruptFile, OSError."""
    files = resolve_files(directory)
    bases = files.bases
    found = b""
    for base in bases[max(bisect_right(bases, offset) - 1, 0) :]:
        with open_log(directory, base, mark=files.present[Suffix.LOG][base]) as file:
            start = file.find_position(offset)
            batches, offset = _read_segment(file, start, offset, PARTITION_READ_BYTES - len(found))
            found += batches
            if len(found) >= PARTITION_READ_BYTES:
                break
            if base != bases[-1] and start + len(batches) < os.fstat(file.fd).st_size:
                raise CorruptFile(file.where, start + len(batches), "the batch is invalid")
    return found


def _read_segment(file: LogFile, start: int, offset: int, wanted_bytes: int) -> tuple[bytes, int]:
    """Return the complete batches from byte *start*, and the offset after them."""
    size_bytes, stop = os.fstat(file.fd).st_size, start
    while stop - start < wanted_bytes and (header := file.read_header(stop)) is not None:
        if stop + header.size_bytes > size_bytes or header.next_offset <= offset:
            break
        stop, offset = stop + header.size_bytes, header.next_offset
    return os.pread(file.fd, stop - start, start), offset
