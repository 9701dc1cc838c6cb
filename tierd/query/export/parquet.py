"""The Parquet format of an export. Only this module imports pyarrow, which is optional."""

import json
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq

from tierd.config.topic_settings import MIB
from tierd.query.export.file_encoders import VALID_TIMES_MS, FileContents, Write
from tierd.query.export.record_formats import format_branches, name_bytes
from tierd.query.records.events import SCHEMA_FIELDS, Decoded, RecordBlock
from tierd.query.records.packed_records import Column, PackedRecords
from tierd.storage.format.record_columns import Headers, RecordColumns

# --- The encoder of a Parquet file.
_ROW_GROUP_BYTES = 16 * MIB
_BUFFER_BYTES = 4 * MIB
"""Makes the writes few, because each one has to wait for the GIL."""
_BATCH_OVERHEAD_BYTES = 4096
"""The memory of a record batch apart from its data, which matters if a filter leaves few records in each block."""

pa.set_memory_pool(pa.system_memory_pool())  # reuses the buffers that downloads have freed


class _Sink:
    """The file object to which pyarrow writes. It keeps the first error instead of passing it through pyarrow."""

    closed = False

    def __init__(self, write: Write) -> None:
        self._write = write
        self.is_discarding = False
        self._error: Exception | None = None

    def write(self, data: bytes) -> None:
        if not self.is_discarding:
            try:
                self._write(data)
            except Exception as error:  # noqa: BLE001
                self._error, self.is_discarding = error, True

    def close(self) -> None:
        self.closed = True

    def raise_error(self) -> None:
        if self._error is not None:
            raise self._error


class ParquetEncoder:
    """Collects blocks in Arrow arrays. A second thread compresses and writes one row group while the next fills."""

    def __init__(self, contents: FileContents, write: Write) -> None:
        self._contents, self._schema = contents, create_schema(contents)
        self._sink = _Sink(write)
        self._stream = pa.BufferedOutputStream(pa.PythonFile(self._sink, mode="w"), _BUFFER_BYTES)
        self._batches: list[pa.RecordBatch] = []
        self._batches_bytes = 0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="parquet")
        self._writing: Future[None] | None = None
        self._writer = pq.ParquetWriter(
            self._stream,
            self._schema,
            compression="snappy",
            data_page_size=128 * 1024,  # a page is compressed while it is in the CPU cache
            write_batch_size=256,  # pages end only between batches of rows, and large pages cost memory
            use_dictionary=["topic", "partition"],
            write_statistics=["topic", "partition", "offset", "timestamp", "time"],
        )

    def add(self, block: RecordBlock) -> int:
        batch = to_record_batch(self._contents, self._schema, block.partition, block.records)
        size_bytes: int = batch.get_total_buffer_size()
        self._batches.append(batch)
        self._batches_bytes += size_bytes + _BATCH_OVERHEAD_BYTES
        if self._batches_bytes >= _ROW_GROUP_BYTES:
            self._wait_for_row_group()
            self._writing = self._thread.submit(self._writer.write_table, self._take_row_group())
        return size_bytes

    def finish(self) -> None:
        self._wait_for_row_group()
        if self._batches:
            self._writer.write_table(self._take_row_group())
        self._close()
        self._sink.raise_error()

    def abort(self) -> None:
        self._sink.is_discarding = True
        with suppress(OSError, pa.ArrowException):
            self._close()

    def _take_row_group(self) -> pa.Table:
        batches, self._batches, self._batches_bytes = self._batches, [], 0
        return pa.Table.from_batches(batches, self._schema)

    def _wait_for_row_group(self) -> None:
        if self._writing is not None:
            self._writing.result()
        self._sink.raise_error()

    def _close(self) -> None:
        self._thread.shutdown()
        self._writer.close()
        self._stream.close()


# --- The columns of a Parquet export, and the conversion of records to them (docs/read/reading.md). No I/O.
_HEADERS = pa.list_(pa.struct([("key", pa.binary()), ("value", pa.binary())]))
_TIME = pa.timestamp("ms", "UTC")


def create_schema(contents: FileContents) -> pa.Schema:
    data_type = pa.string() if contents.is_text else pa.binary()
    fields = [("topic", pa.string()), ("partition", pa.int32()), ("offset", pa.int64()), ("timestamp", pa.int64())]
    fields += [("key", data_type), ("value", data_type), ("headers", _HEADERS)]
    if contents.has_time:
        fields.append(("time", _TIME))
    if contents.is_text:
        fields += [("key_bytes", pa.binary()), ("value_bytes", pa.binary())]
    if contents.decode is not None and contents.has_types:
        fields += [(f"{field}_{name}", pa.string()) for field in ("key", "value") for name in SCHEMA_FIELDS]
    return pa.schema(fields)


def to_record_batch(
    contents: FileContents, schema: pa.Schema, partition: int, records: RecordColumns
) -> pa.RecordBatch:
    columns = dict(zip(("offset", "timestamp", "key", "value", "headers"), _to_arrays(records), strict=True))
    columns["topic"] = pa.repeat(pa.scalar(contents.topic, pa.string()), len(records))
    columns["partition"] = pa.repeat(pa.scalar(partition, pa.int32()), len(records))
    times_ms = records.timestamps
    if min(times_ms) in VALID_TIMES_MS and max(times_ms) in VALID_TIMES_MS:
        columns["time"] = columns["timestamp"].view(_TIME)
    else:
        columns["time"] = pa.array([time_ms if time_ms in VALID_TIMES_MS else None for time_ms in times_ms], _TIME)
    if contents.decode is not None:
        keys, values = contents.decode(partition, records)
        columns["key"], columns["key_bytes"] = _split_decoded(records.keys, keys)
        columns["value"], columns["value_bytes"] = _split_decoded(records.values, values)
        columns |= _schema_columns("key", keys) | _schema_columns("value", values)
    elif contents.is_text:
        columns["key"], columns["key_bytes"] = _split_text(columns["key"])
        columns["value"], columns["value_bytes"] = _split_text(columns["value"])
    return pa.RecordBatch.from_arrays([columns[name] for name in schema.names], schema=schema)


def _to_arrays(records: RecordColumns) -> list[pa.Array]:
    if isinstance(records, PackedRecords):
        pairs = [_wrap(records, column, pa.binary()) for column in (Column.HEADER_NAMES, Column.HEADER_VALUES)]
        return [
            _wrap(records, Column.OFFSETS, pa.int64()),
            _wrap(records, Column.TIMESTAMPS, pa.int64()),
            _wrap(records, Column.KEYS, pa.binary()),
            _wrap(records, Column.VALUES, pa.binary()),
            _wrap(records, Column.HEADERS, _HEADERS, [pa.StructArray.from_arrays(pairs, ["key", "value"])]),
        ]
    return [
        pa.array(records.offsets, pa.int64()),
        pa.array(records.timestamps, pa.int64()),
        pa.array(records.keys, pa.binary()),
        pa.array(records.values, pa.binary()),
        _header_array(records.headers),
    ]


def _wrap(
    records: PackedRecords, column: Column, kind: pa.DataType, children: list[pa.Array] | None = None
) -> pa.Array:
    length, validity, offsets, data = records.arrow_buffers(column)
    buffers = [offsets] if children else [data] if kind == pa.int64() else [offsets, data]
    bitmap = pa.py_buffer(validity) if validity else None
    return pa.Array.from_buffers(kind, length, [bitmap, *map(pa.py_buffer, buffers)], children=children)


def _header_array(column: list[Headers]) -> pa.Array:
    try:
        return pa.array(column, _HEADERS)
    except UnicodeEncodeError:
        return pa.array([[(name_bytes(name), value) for name, value in headers] for headers in column], _HEADERS)


def _split_text(column: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return a string column with the items that are UTF-8, and a binary column with the others."""
    with suppress(pa.ArrowInvalid):
        (text := column.view(pa.string())).validate(full=True)
        return text, pa.nulls(len(column), pa.binary())
    items = column.to_pylist()
    return _split(items, list(map(_if_utf8, items)))


def _schema_columns(field: str, decoded: list[Decoded | None]) -> dict[str, pa.Array]:
    ids = [None if item is None or item.schema_id is None else str(item.schema_id) for item in decoded]
    types = [item.type if item else None for item in decoded]
    branches = [format_branches(item) if item else None for item in decoded]
    columns = zip(SCHEMA_FIELDS, (ids, types, branches), strict=True)
    return {f"{field}_{name}": pa.array(column, pa.string()) for name, column in columns}


def _split_decoded(items: list[bytes | None], decoded: list[Decoded | None]) -> tuple[pa.Array, pa.Array]:
    return _split(items, list(map(_choose_text, items, decoded)))


def _choose_text(data: bytes | None, decoded: Decoded | None) -> bytes | None:
    if decoded is None:  # data that still has the framing is not text, even if it is UTF-8
        return None if data and data[0] == 0 else _if_utf8(data)
    if decoded.json.startswith(b'"'):  # a string gets no quotes, like a key that was never framed
        return _if_utf8(json.loads(decoded.json).encode(errors="surrogatepass"))
    return decoded.json


def _split(items: list[bytes | None], texts: list[bytes | None]) -> tuple[pa.Array, pa.Array]:
    others = [data if text is None else None for data, text in zip(items, texts, strict=True)]
    return pa.array(texts, pa.string()), pa.array(others, pa.binary())


def _if_utf8(data: bytes | None) -> bytes | None:
    try:
        if data is not None:
            data.decode()
    except UnicodeDecodeError:
        return None
    return data
