"""The Parquet format of an export. This is the only module that imports pyarrow, which is optional."""

from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq

from tierd.config.topic_settings import MIB
from tierd.storage.format.record_columns import Headers, RecordColumns
from tierd.tiering.exporting.file_encoders import Write
from tierd.tiering.exporting.line_formats import name_bytes

_ROW_GROUP_BYTES = 16 * MIB
_HEADERS = pa.list_(pa.struct([("key", pa.binary()), ("value", pa.binary())]))
_SCHEMA = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("offset", pa.int64()),
        ("timestamp", pa.int64()),
        ("key", pa.binary()),
        ("value", pa.binary()),
        ("headers", _HEADERS),
    ]
)
_BATCH_OVERHEAD_BYTES = 4096
"""The memory of a record batch apart from its data, which matters if a filter leaves few records in each block."""


class _Sink:
    """The file object to which pyarrow writes."""

    closed = False

    def __init__(self, write: Write) -> None:
        self.target: Write | None = write

    def write(self, data: bytes) -> int:
        if self.target is not None:
            self.target(data)
        return len(data)


class ParquetEncoder:
    """Collects blocks in Arrow arrays, and writes them as a row group when they are large enough."""

    def __init__(self, topic: str, partition: int, write: Write) -> None:
        self._topic, self._partition = pa.scalar(topic, pa.string()), pa.scalar(partition, pa.int32())
        self._sink = _Sink(write)
        self._batches: list[pa.RecordBatch] = []
        self._batches_bytes = 0
        self._writer = pq.ParquetWriter(
            self._sink,
            _SCHEMA,
            compression="snappy",
            use_dictionary=["topic", "partition"],
            write_statistics=["topic", "partition", "offset", "timestamp"],
        )

    def add(self, records: RecordColumns) -> int:
        count = len(records)
        columns = [
            pa.repeat(self._topic, count),
            pa.repeat(self._partition, count),
            pa.array(records.offsets, pa.int64()),
            pa.array(records.timestamps, pa.int64()),
            pa.array(records.keys, pa.binary()),
            pa.array(records.values, pa.binary()),
            pa.array([_header_pairs(pairs) if pairs else () for pairs in records.headers], _HEADERS),
        ]
        batch = pa.RecordBatch.from_arrays(columns, schema=_SCHEMA)
        size_bytes: int = batch.get_total_buffer_size()
        self._batches.append(batch)
        self._batches_bytes += size_bytes + _BATCH_OVERHEAD_BYTES
        if self._batches_bytes >= _ROW_GROUP_BYTES:
            self._write_row_group()
        return size_bytes

    def finish(self) -> None:
        self._write_row_group()
        self._writer.close()

    def abort(self) -> None:
        self._sink.target = None
        with suppress(OSError, pa.ArrowException):  # the writer reports a failed write again
            self._writer.close()
        self._writer.is_open = False

    def _write_row_group(self) -> None:
        if self._batches:
            self._writer.write_table(pa.Table.from_batches(self._batches, _SCHEMA))
            self._batches, self._batches_bytes = [], 0


def _header_pairs(headers: Headers) -> list[tuple[bytes, bytes | None]]:
    return [(name_bytes(name), value) for name, value in headers]
