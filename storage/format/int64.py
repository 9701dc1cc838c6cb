"""Signed 64-bit arithmetic, which Kafka uses for timestamps and their deltas."""

MIN = -(2**63)
MAX = 2**63 - 1


def wrap(value: int) -> int:
    """Return *value* as a Java `long`, which wraps around on overflow."""
    return value if MIN <= value <= MAX else (value - MIN) % 2**64 + MIN
