"""One partition row of `tierd status`, whether the daemon is running or not."""

from dataclasses import dataclass, fields


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionStatus:
    """The field names are the JSON keys. None means unknown or not applicable."""

    topic: str
    topic_id: str | None
    partition: int
    directory: str | None
    offline: str | None = None
    """Why its data directory cannot be used."""
    log_start: int | None
    local_start: int | None
    copied_to: int | None
    last_stable: int | None = None
    log_end: int | None
    open_transaction: str | None = None
    gaps: list[list[int]]
    """Lost offsets, as [start, stop) pairs."""
    local_bytes: int | None
    remote_bytes: int | None
    unpublished_log_start: int | None = None
    oldest_uncopied_ms: int | None
    compaction: object = None
    waiting: dict[str, str] | None
    """The `reason` and `detail` that explain why the next segment is not in the bucket."""

    def row(self) -> dict[str, object]:
        return {name: getattr(self, name) for name in _KEYS}


_KEYS = tuple(field.name for field in fields(PartitionStatus))
