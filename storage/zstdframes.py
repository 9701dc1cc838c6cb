"""Finds the end of a zstd frame."""

_ZSTD_MAGIC = 0xFD2FB528
_ZSTD_SKIPPABLE = 0x184D2A50
_ZSTD_SKIPPABLE_MASK = 0xFFFFFFF0
_DICTIONARY_ID_BYTES = (0, 1, 2, 4)
_CONTENT_SIZE_BYTES = (0, 2, 4, 8)
_BLOCK_HEADER_BYTES = 3
_RLE_BLOCK = 1


def zstd_frame_end(data: memoryview, start: int) -> int | None:
    """Return the position after the frame at *start*, or None if it is truncated or invalid (RFC 8878, section 3)."""
    magic = int.from_bytes(data[start : start + 4], "little")
    if magic & _ZSTD_SKIPPABLE_MASK == _ZSTD_SKIPPABLE:
        return _within(data, start + 8 + int.from_bytes(data[start + 4 : start + 8], "little"))
    if magic != _ZSTD_MAGIC or start + 5 > data.nbytes:
        return None
    descriptor = data[start + 4]
    at: int | None = start + 5 + _zstd_header_bytes(descriptor)
    last = False
    while not last:
        if at is None or at + _BLOCK_HEADER_BYTES > data.nbytes:
            return None
        block = int.from_bytes(data[at : at + _BLOCK_HEADER_BYTES], "little")
        last = bool(block & 1)
        size = 1 if (block >> 1) & 3 == _RLE_BLOCK else block >> 3
        at = _within(data, at + _BLOCK_HEADER_BYTES + size)
    checksum = 4 if descriptor & 0x04 else 0
    return None if at is None else _within(data, at + checksum)


def _zstd_header_bytes(descriptor: int) -> int:
    """Return the size of the frame header after its descriptor: window, dictionary id and content size."""
    single_segment = bool(descriptor & 0x20)
    content_size = _CONTENT_SIZE_BYTES[descriptor >> 6]
    if descriptor >> 6 == 0 and single_segment:
        content_size = 1
    return (not single_segment) + _DICTIONARY_ID_BYTES[descriptor & 3] + content_size


def _within(data: memoryview, position: int) -> int | None:
    return position if position <= data.nbytes else None
