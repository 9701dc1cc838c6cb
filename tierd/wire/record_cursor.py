"""A reader for the keys and values of the records in `__consumer_offsets` and `__transaction_state`."""

from tierd.wire.primitives import read_compact_string, read_string
from tierd.wire.schema_decoder import DecodeCursor


class RecordCursor(DecodeCursor):
    """Reads strings and arrays in Kafka's flexible encoding if *compact* is set, else with fixed-size lengths."""

    __slots__ = ("compact",)

    def __init__(self, raw: bytes, position: int, *, compact: bool) -> None:
        super().__init__(memoryview(raw), position)
        self.compact = compact

    def i64(self) -> int:
        return int.from_bytes(self.take(8), signed=True)

    def nullable_text(self) -> str | None:
        read = read_compact_string if self.compact else read_string
        value, self.position = read(self.frame, self.position)
        return value

    def text(self) -> str:
        return self.nullable_text() or ""

    def length(self) -> int:
        """Read an array length. A null array counts as empty."""
        return max(self.count(self.uvarint() - 1 if self.compact else self.i32()), 0)

    def blob(self) -> bytes:
        return bytes(self.take(self.length()))

    def tags(self) -> list[tuple[int, bytes]]:
        return [(self.uvarint(), bytes(self.take(self.uvarint()))) for _ in range(self.uvarint())]
