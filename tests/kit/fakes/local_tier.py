"""A fake broker for tierer tests: a LocalTier over partition directories that a real Kafka wrote."""

import asyncio
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_changes import RevisedConfig
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import Claim, RemotePartition, TopicOrigin
from tierd.storage.format import file_names
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.view import PartitionView, SegmentView


def segments_of(directory: Path) -> list[SegmentView]:
    """Return a view of each segment in *directory*, derived from its batches. The last one is the active segment."""
    bases = sorted(int(path.stem) for path in directory.glob("*.log"))
    found = []
    for base, after in zip(bases, [*bases[1:], None], strict=True):
        raw = (directory / file_names.log_file(base)).read_bytes()
        headers = [header for _, header in scan_segment(lambda at, n, raw=raw: raw[at : at + n], len(raw), base)]
        times = [header.max_timestamp_ms for header in headers]
        end = headers[-1].next_offset if headers else base
        found.append(
            SegmentView(
                base=base,
                next_base=end if after is None else after,
                size_bytes=len(raw),
                largest_timestamp_ms=max(times, default=None),
                append_ms=1_700_000_000_000,
            )
        )
    return found


def view_of(directory: Path, settings: TopicSettings, *, last_stable: int | None = None) -> PartitionView:
    """Return the view that a broker would have just after recovery: fully flushed, with no open transaction."""
    name = file_names.parse_partition_directory(directory.name)
    assert name is not None
    topic_id = (directory / "partition.metadata").read_text().rpartition("topic_id: ")[2].strip()
    *closed, active = segments_of(directory)
    end = active.next_base
    return PartitionView(
        name=name,
        id=PartitionId(Uuid.parse(topic_id), name.partition),
        directory=directory,
        settings=settings,
        log_start=closed[0].base if closed else active.base,
        local_start=closed[0].base if closed else active.base,
        log_end=end,
        last_stable=end if last_stable is None else last_stable,
        recovery_point=active.base,
        leader_epoch=2,
        closed=tuple(closed),
        active_base=active.base,
        active_bytes=active.size_bytes,
        active_append_ms=1_700_000_000_000 if active.size_bytes else None,
    )


class FakeLocalTier:
    """Eviction really deletes files. *changed* receives every new view, as the tierer would from the broker."""

    def __init__(self, changed: Callable[[PartitionView], None] = lambda _: None) -> None:
        self.changed = changed
        self._updated = asyncio.Event()
        self.views: dict[PartitionId, PartitionView] = {}
        self.remotes: dict[PartitionId, RemotePartition] = {}
        self.claims: list[Claim] = []
        self.tombstones: list[Uuid] = []
        self.newer: dict[Uuid, Mapping[str, str]] = {}
        self.steps: list[str] = []

    def adopt(
        self, source: Path, target: Path, settings: TopicSettings, last_stable: int | None = None
    ) -> PartitionView:
        """Add a copy of a recorded partition."""
        directory = target / source.name
        shutil.copytree(source, directory)
        view = view_of(directory, settings, last_stable=last_stable)
        self.views[view.id] = view
        return view

    def roll(self, part: PartitionId) -> PartitionView:
        """Mark the active segment as closed. No new file is created, because the tierer does not need one."""
        view = self.views[part]
        active = segments_of(view.directory)[-1]
        closed = (*view.closed, active) if view.active_bytes else view.closed
        return self._update_view(
            replace(
                view,
                closed=closed,
                active_base=view.log_end,
                active_bytes=0,
                active_append_ms=None,
                recovery_point=view.log_end,
            )
        )

    def set(self, part: PartitionId, **changes: object) -> PartitionView:
        return self._update_view(replace(self.views[part], **changes))  # type: ignore[arg-type]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for *condition*, rechecking after each call from the tierer. Only the test's timeout limits the wait."""
        while not condition():
            self._updated.clear()
            await self._updated.wait()

    def _update_view(self, view: PartitionView) -> PartitionView:
        self._updated.set()
        self.views[view.id] = view
        self.changed(view)
        return view

    # --- LocalTier ---------------------------------------------------------------------------------------------------
    async def evict(self, part: PartitionId, local_start: int) -> int:
        view = self.views[part]
        gone = [candidate for candidate in view.closed if candidate.next_base <= local_start]
        for segment in gone:
            (view.directory / file_names.log_file(segment.base)).unlink()
        self.steps.append(f"evict {view.name} {local_start}")
        kept = tuple(candidate for candidate in view.closed if candidate not in gone)
        self._update_view(replace(view, closed=kept, local_start=max(view.local_start, local_start)))
        return self.views[part].local_start

    async def move_log_start(self, part: PartitionId, log_start: int) -> int:
        view = self.views[part]
        self.steps.append(f"log start {view.name} {log_start}")
        self._update_view(replace(view, log_start=max(view.log_start, log_start)))
        await self.evict(part, log_start)
        return self.views[part].log_start

    async def roll_segments(self, parts: tuple[PartitionId, ...]) -> None:
        for part in parts:
            self.roll(part)

    def remote_changed(self, remote: RemotePartition) -> None:
        self.remotes[remote.id] = remote
        self._updated.set()

    def claim_changed(self, claim: Claim) -> None:
        self.claims.append(claim)
        self._updated.set()

    def topic_is_newer(self, topic_id: Uuid, settings: RevisedConfig, origin: TopicOrigin | None = None) -> None:
        self.newer[topic_id] = settings.config

    def tombstone_written(self, topic_id: Uuid) -> None:
        self.tombstones.append(topic_id)
