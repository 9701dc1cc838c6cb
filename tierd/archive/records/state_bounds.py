"""What the first run of an export or replay with `--latest-per-key` stores for later ones. Field names are a format."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class StateBounds:
    end_offsets: dict[int, int]
    """By partition, the offset before which the state is taken. Other partitions have none."""
    compacted: list[int] = field(default_factory=list)
    """The partitions of which compaction may have removed a part of that state."""
    undecodable: list[int] = field(default_factory=list)
    """The partitions with keys that had to be compared as bytes, because they could not be decoded."""
    sharing_keys: list[int] = field(default_factory=list)
    """The partitions with a key that another partition has too, and of which it is unknown which record is the latest.
    Release 0.3.0 did not store them, and release 0.4.0 never knew it."""
    compared: list[int] = field(default_factory=list)
    """The partitions that have keys in common. Their state is decided together, from the start of the selection."""
    had_missing: bool = False
    """Whether the first run could not read all keys, so that further partitions may have keys in common."""
