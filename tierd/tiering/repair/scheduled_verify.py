"""Runs `tierd verify` on a schedule: in a daily window and within a request budget, until the bucket is covered.

Corrupt ranges are passed to the `IntegrityChecker`, which confirms them and has them uploaded again if possible.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from tierd.archive.verify.checkpoint import VerifyCheckpoint, load_checkpoint, save_checkpoint, starting_checkpoint
from tierd.archive.verify.findings import Verdict
from tierd.archive.verify.last_failure import VerifyFailure, record_failure, record_verification
from tierd.archive.verify.local_state import read_local_state
from tierd.archive.verify.request_budget import Budget
from tierd.archive.verify.verifier import Verifier, VerifyReport
from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId
from tierd.config.state_files import VERIFY_BY_CLOCK
from tierd.config.verify_schedule import DayWindow, VerifySchedule, parse_window
from tierd.remote.transfer.priority import Priority
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher

log = logging.getLogger(__name__)

_DONE_MS, _FOUND = "verified_ms", "verified_found"


class ScheduledVerifier:
    """Verifies the bucket in a daily time window, within a request budget.

    Runs on the event loop. The verification runs at background priority and never writes to the bucket.
    """

    def __init__(
        self,
        context: TiererContext,
        disk: Disk,
        publisher: MetadataPublisher,
        suspect: Callable[[PartitionId, int, int], int],
    ) -> None:
        self._context = context
        self._publisher = publisher
        self._disk = disk
        self._suspect = suspect
        self._file = context.options.state_dir / VERIFY_BY_CLOCK

    async def tick(self) -> None:
        """Verify until the window closes, if a run is due. This does not require ownership of the bucket."""
        await self._migrate_failure()
        settings, context = self._context.options.remote.verify, self._context
        if settings.window is None or not self._is_due(settings):
            return
        window = parse_window(settings.window)
        if not window.left_ms(context.clock.now_ms()):
            return
        try:
            report = await context.blocking(lambda: self._verify(settings, window), Priority.BACKGROUND)
        except CorruptFile as error:
            log.warning("cannot read the verification checkpoint; the next run starts over: %s", error)
            await asyncio.to_thread(self._disk.replace, self._file, self._file.with_suffix(".corrupt"))
            return
        except (TierdError, OSError) as error:  # bucket unreachable or disk full; the checkpoint is kept
            log.warning("scheduled verification failed and will be retried: %s", error)
            return
        self._report(report)
        for topic_id in sorted(report.unreadable_topics):
            await self._publisher.repair_topic_file(topic_id)
        now_ms = context.clock.now_ms()
        await asyncio.to_thread(record_verification, self._disk, context.options.state_dir, report, now_ms)

    def _is_due(self, settings: VerifySchedule) -> bool:
        done_ms = self._context.catalog.get(_DONE_MS)
        return done_ms is None or not 0 <= self._context.clock.now_ms() - int(done_ms) < settings.every_ms

    def _verify(self, settings: VerifySchedule, window: DayWindow) -> VerifyReport:
        context = self._context
        fresh = VerifyCheckpoint(
            url=context.bucket.url,
            deep=settings.deep,
            percent=settings.sample_percent,
            started_ms=context.clock.now_ms(),
        )
        checkpoint = starting_checkpoint(load_checkpoint(self._file), fresh, start_over=False)

        def is_open() -> bool:
            return not context.stopping and window.left_ms(context.clock.now_ms()) > 0

        budget = Budget(settings.requests, settings.bytes, is_open)
        return Verifier(
            context.bucket,
            context.clock,
            checkpoint,
            budget=budget,
            threads=None,
            save=partial(save_checkpoint, self._disk, self._file),
            report=lambda progress: None,
            local=read_local_state(context.catalog, is_owner=context.owns_logs),
        ).run()

    def _report(self, report: VerifyReport) -> None:
        corrupt = [
            (PartitionId(partition.topic_id, partition.partition), found)
            for partition in report.checkpoint.reports
            for found in partition.ranges
            if found.verdict is Verdict.FAILURE
        ]
        for part, found in corrupt:
            log.error(
                "offsets %d to %d are corrupt in the bucket: %s",
                found.start,
                found.stop - 1,
                "; ".join(found.reasons),
                extra={"partition": self._context.views.name_of(part)},
            )
            self._suspect(part, found.start, found.stop)
        for problem in report.problems:
            log.error("unreadable metadata object in the bucket: %s", problem)
        for warning in report.warnings:
            log.warning("verification: %s", warning)
        if not report.complete:
            return
        context, checkpoint = self._context, report.checkpoint
        context.catalog.put(_DONE_MS, str(context.clock.now_ms()))
        spent = {"requests": checkpoint.requests, "bytes": checkpoint.bytes}
        summary = {"verdict": report.verdict, "partitions": len(checkpoint.reports), **spent}
        log.info("scheduled verification completed", extra=summary)

    async def _migrate_failure(self) -> None:
        """Move the result of a failed run from the catalog, where earlier releases kept it, to its file."""
        context = self._context
        if count := int(context.catalog.get(_FOUND) or 0):
            failed_ms, deep = int(context.catalog.get(_DONE_MS) or 0), context.options.remote.verify.deep
            failure = VerifyFailure(failed_ms=failed_ms, count=count, deep=deep)
            await asyncio.to_thread(record_failure, self._disk, context.options.state_dir, context.bucket.url, failure)
            context.catalog.put(_FOUND, "0")
