"""The progress of an erasure, which advances by whole partitions."""

from collections.abc import Sequence
from dataclasses import replace

from tierd.tiering.model.command_results import CommandProgress, ProgressCallback
from tierd.tiering.model.erasure import ErasedPartition


class EraseProgress:
    def __init__(self, partitions: Sequence[ErasedPartition], report: ProgressCallback) -> None:
        self._report = report
        segments, size_bytes = sum(p.segments for p in partitions), sum(p.bucket_bytes for p in partitions)
        self._current = CommandProgress(0, segments, 0, size_bytes)
        report(self._current)

    def add(self, erased: ErasedPartition) -> None:
        before = self._current
        self._current = replace(
            before,
            segments_done=before.segments_done + erased.segments,
            bytes_done=before.bytes_done + erased.bucket_bytes,
        )
        self._report(self._current)
