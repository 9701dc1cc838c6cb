"""Half-open byte ranges, and their conversion to HTTP's inclusive `Range` header."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ByteRange:
    """Bytes [start, stop) of an object."""

    start: int
    stop: int

    @property
    def length(self) -> int:
        return self.stop - self.start


def http_range(start: int | None, stop: int | None) -> str | None:
    """Return the `Range` header for bytes [start, stop), or None for the whole object. An empty range is invalid."""
    if start is None and stop is None:
        return None
    first = start or 0
    if stop is None:
        return f"bytes={first}-"
    if stop <= first:
        raise ValueError(f"empty byte range [{first}, {stop})")
    return f"bytes={first}-{stop - 1}"
