"""How many segments are stored before a head lists them, if no leader's catalog records the progress. No I/O."""

from collections.abc import Collection

from tierd.config.topic_settings import MIB

_MAX_SEGMENTS = 64
_MAX_BYTES = 256 * MIB


def is_batch_full(sizes_bytes: Collection[int]) -> bool:
    """An interruption repeats a batch. But after each head update, a leader lists its partition again."""
    return len(sizes_bytes) >= _MAX_SEGMENTS or sum(sizes_bytes) >= _MAX_BYTES
