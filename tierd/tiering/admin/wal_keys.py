"""Extends `tierd keys` to the write-ahead log. Its objects are replaced, because none is ever rewritten."""

from collections import defaultdict
from dataclasses import replace
from itertools import groupby

from tierd.base.text import counted
from tierd.remote.object_keys import WalPosition
from tierd.remote.status.failures import BUCKET_ERRORS
from tierd.tiering.admin.key_rotation import KeyRotation
from tierd.tiering.model.command_results import CommandOutcome, CommandResult, KeyUsage, ProgressCallback
from tierd.tiering.wal.cleaner import WalCleaner


class WalKeyRotation(KeyRotation):
    def __init__(self, cleaner: WalCleaner) -> None:
        super().__init__(cleaner.releaser.context)
        self._cleaner = cleaner
        self._objects = cleaner.releaser.objects
        self._has_checked_keys = False

    async def check_keys(self) -> None:
        """Once per run, have the objects replaced whose key is no longer configured. A periodic job."""
        if self._has_checked_keys or not self._context.held:
            return
        for key_id, positions in (await self._group_objects()).items():
            if key_id not in self._context.bucket.ring.ids:
                self._objects.record_damage(positions[-1], f"remote.encryption.key.files lacks its key {key_id!r}")
        self._has_checked_keys = True

    async def read_keys(self) -> tuple[KeyUsage, ...]:
        try:
            keys = {key.key_id: key for key in await super().read_keys()}
            by_key = await self._group_objects()
        except BUCKET_ERRORS:
            return tuple(replace(key, complete=False) for key in self.list_keys())
        for key_id, positions in by_key.items():
            key = keys.get(key_id) or KeyUsage(key_id=key_id, file=None, active=False, segments=0, bytes=0)
            keys[key_id] = replace(key, wal_objects=len(positions))
        return tuple(keys[key_id] for key_id in sorted(keys))

    async def _plan(self, active: str) -> CommandResult:
        result = await super()._plan(active)
        if result.outcome is not CommandOutcome.DONE or not (outdated := await self._list_outdated(active)):
            return result
        return replace(result, detail=f"{counted(len(outdated), 'WAL object')} would be replaced")

    async def _rotate(self, active: str, report: ProgressCallback) -> CommandResult:
        result = await super()._rotate(active, report)
        if result.outcome is not CommandOutcome.DONE or not (outdated := await self._list_outdated(active)):
            return result
        objects = counted(len(outdated), "WAL object")
        if (obstacle := await self._cleaner.releaser.release_now(max(outdated))) is not None:
            return replace(
                result, outcome=CommandOutcome.FAILED, detail=f"the old key remains on {objects}: {obstacle}"
            )
        await self._cleaner.delete(outdated)
        if not self._objects.listed.keys().isdisjoint(outdated):
            detail = "the old key remains on WAL objects that the bucket refuses to delete; see `tierd status`"
            return replace(result, outcome=CommandOutcome.FAILED, detail=detail)
        return replace(result, detail=f"replaced {objects}")

    async def _list_outdated(self, active: str) -> list[WalPosition]:
        by_key = await self._group_objects()
        return [position for key_id, positions in by_key.items() if key_id != active for position in positions]

    async def _group_objects(self) -> dict[str, list[WalPosition]]:
        """Return the encrypted objects by key id. The active key is fixed for a run, so one header per epoch tells."""
        objects = self._objects
        by_key: dict[str, list[WalPosition]] = defaultdict(list)
        if objects.is_stale or objects.list_needed():
            await objects.refresh()
        valid = [position for position in objects.listed if not objects.is_void(position)]
        for _, group in groupby(valid, lambda position: position.epoch):
            positions = list(group)
            if (key_id := await self._read_key_id(positions)) is not None:
                by_key[key_id] += positions
        return by_key

    async def _read_key_id(self, positions: list[WalPosition]) -> str | None:
        for position in positions:
            header = await self._objects.read(position, lambda preamble: preamble.header)
            if header is not None and header.data_bytes:
                return None if header.encryption is None else header.encryption.key_id
        return None
