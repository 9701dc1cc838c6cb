"""What `tierd status` hears of the tierer: a row for each partition, and sentences about bucket and disks."""

import asyncio
from pathlib import Path

from tierd.base.ids import PartitionId
from tierd.remote.view import RemoteStatus, Waiting, WaitReason
from tierd.storage.view import SegmentView
from tierd.tiering.copying import Copying
from tierd.tiering.dropping import notes
from tierd.tiering.room import Room
from tierd.tiering.state import TierState

_A_TURN = 50
"""Partitions that are looked at before others get their turn."""


async def statuses(state: TierState, copying: Copying, trouble: str | None) -> list[RemoteStatus]:
    """*trouble*: why nothing is evicted or deleted now."""
    rows = []
    for row in state.catalog.partitions():
        waiting = copying.waiting(row.part) if row.part in state.views else None
        if waiting is None and trouble is not None:
            waiting = Waiting(
                WaitReason.CLOCK if state.held else WaitReason.CLAIM, f"evictions and deletes wait: {trouble}"
            )
        oldest_ms = _oldest_ms(state, copying, row.part)
        rows.append(RemoteStatus(remote=state.remote(row.part), oldest_uncopied_ms=oldest_ms, waiting=waiting))
        if len(rows) % _A_TURN == 0:
            await asyncio.sleep(0)
    return rows


def _oldest_ms(state: TierState, copying: Copying, part: PartitionId) -> int | None:
    """Age of the oldest data that is not in the bucket; None when all of it is."""
    view = state.views.get(part)
    if view is None or not view.settings.remote_storage_enable:
        return None
    closed = copying.uncopied(part)
    since_ms = closed[0].append_ms if closed else view.active_append_ms
    return None if since_ms is None else max(0, state.clock.now_ms() - since_ms)


def sentences(state: TierState, copying: Copying, room: Room, checked: str | None) -> list[str]:
    """What is to be said beside the partitions' rows; *checked*: of the scheduled look at the bucket."""
    waiting: dict[Path, list[tuple[str, SegmentView]]] = {}
    for part, view in state.views.items():
        here = waiting.setdefault(view.directory.parent, [])
        if view.settings.remote_storage_enable and room.scarce(view.directory.parent):
            here += [(str(view.name), one) for one in copying.uncopied(part)]
    said = [room.note(path, backlog) for path, backlog in waiting.items()]
    paused = None if state.paused is None else str(state.paused)
    return [
        *state.notes,
        *state.set_there,
        *notes(state),
        *(one for one in (*said, checked, paused) if one is not None),
    ]
