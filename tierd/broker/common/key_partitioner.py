"""Maps a group id or transactional id to its partition of the internal topic, as Kafka does."""


def partition_of(key: str, partitions: int) -> int:
    """Return the absolute value of Java's String.hashCode of *key*, modulo *partitions*."""
    value = 0
    raw = key.encode("utf-16-be", "surrogatepass")
    for high, low in zip(raw[::2], raw[1::2], strict=True):
        value = (31 * value + (high << 8 | low)) & 0xFFFFFFFF
    signed = value - (1 << 32) if value & 0x80000000 else value
    # Integer.MIN_VALUE has no positive counterpart; Kafka uses 0 for it.
    return (0 if signed == -(1 << 31) else abs(signed)) % partitions
