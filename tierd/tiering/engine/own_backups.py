"""Writes and reads the broker's backups of group offsets and ACLs, and its coverage report. Event loop only.

A recovery or promotion also reads the snapshots of Kafka's metadata here.
"""

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote.metadata.coverage_report import COVERAGE, CoverageReport, group_archived_ends
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.status.failures import BUCKET_ERRORS, Failure, Operation, is_unavailability
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.group_and_acl_backups import (
    BackupWriter,
    has_promotion_backup,
    read_access_backup,
    read_groups_backup,
)
from tierd.tiering.metadata.kafka_snapshot_series import read_newest_snapshot
from tierd.tiering.metadata.resume_point import choose_resume_point
from tierd.tiering.metadata.wal_group_tracker import WalGroupTracker
from tierd.tiering.model.kafka_resume import ContinuedLog, ResumePoint

_FILE_OPERATIONS = {Series.GROUPS: Operation.GROUP_FILE, Series.ACCESS: Operation.ACCESS_FILE}


class OwnBackups:
    def __init__(
        self, context: TiererContext, wal_groups: WalGroupTracker, retired: Mapping[Uuid, int], *, writes_wal: bool
    ) -> None:
        self._context = context
        self._wal_groups = wal_groups
        self._retired = retired
        self._writes_wal = writes_wal
        self._writers = {
            series: BackupWriter(context.bucket, series, context.now_ms, context.clock_guard) for series in Series
        }

    async def write(self, series: Series, raw: bytes) -> None:
        """Write the next group offset or ACL backup. Raises RemoteUnavailable if that is not possible yet."""
        context = self._context
        if not await context.ownership.verify():
            cause = context.claim_status.why_not_owned
            raise RemoteUnavailable(f"cannot write to tierd/{series}/ in the bucket: {cause}")
        epoch = context.claim.epoch
        try:
            await context.blocking(lambda: self._writers[series].write(raw, epoch))
        except BUCKET_ERRORS as error:
            context.failures.failed(_FILE_OPERATIONS[series], error)
            raise
        context.failures.succeeded(_FILE_OPERATIONS[series])
        if series is Series.GROUPS:
            self._wal_groups.on_file_stored(raw, epoch, writes_wal=self._writes_wal)

    async def write_coverage(self, report: CoverageReport) -> None:
        """Write a report that was built before this call. If a takeover follows the check, it is therefore still true.

        Raises RemoteUnavailable and the other errors of a write.
        """
        context = self._context
        ends = await context.blocking(context.catalog.list_archived_ends)
        report = replace(report, archived_ends=group_archived_ends(ends))
        if not await context.ownership.verify():
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        await context.blocking(lambda: COVERAGE.put(context.bucket.store, context.bucket.keys.coverage, report))

    async def read(self, series: Series) -> bytes | None:
        """Return the newest group offset or ACL backup. Raises CorruptFile or RemoteUnavailable."""
        if series is Series.GROUPS and self._wal_groups.recovered is not None:
            return await asyncio.to_thread(self._wal_groups.recovered.encode)
        read_newest = read_groups_backup if series is Series.GROUPS else read_access_backup
        return await self._context.blocking(lambda: read_newest(self._context.bucket))

    async def read_kafka_snapshot(self, series: KafkaSeries) -> bytes | None:
        """Return the newest snapshot, unless a promotion has replaced it. Raises NewerFormat or RemoteUnavailable."""
        context = self._context
        raw = await context.blocking(lambda: read_newest_snapshot(context.bucket, series))
        if raw is None:
            return None
        is_replaced = await context.blocking(lambda: has_promotion_backup(context.bucket))
        return None if is_replaced else raw

    async def choose_resume_point(self, logs: tuple[ContinuedLog, ...]) -> ResumePoint:
        """Return where Kafka's groups continue on *logs*. Raises NewerFormat or RemoteUnavailable."""
        context = self._context
        choose = partial(choose_resume_point, context.bucket, logs, context.catalog.topics(), set(self._retired))
        return await context.blocking(choose)

    def list_failures(self) -> Iterator[Failure]:
        """Yield the errors from deleting old backups."""
        for writer in self._writers.values():
            error = writer.delete_error
            if error is not None:
                yield Failure(operation=Operation.DELETE, error=str(error), awaits_bucket=is_unavailability(error))


class MirrorBackups(OwnBackups):
    """Discards what would describe the mirror instead of its source."""

    async def write(self, series: Series, raw: bytes) -> None:
        """Discard the offsets of the mirror's own consumers, because readers would prefer them to the source's."""
        if series is not Series.GROUPS:
            await super().write(series, raw)

    async def write_coverage(self, report: CoverageReport) -> None:
        """Discard a report that knows only the local logs. The node report has the recovery points."""
