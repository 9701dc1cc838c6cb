"""The Parquet format of an export. Only this module and `parquet_columns` import pyarrow, which is optional."""

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq

from tierd.archive.records.events import RecordBlock
from tierd.config.topic_settings import MIB
from tierd.tools.export.file_contents import FileContents, Write
from tierd.tools.export.parquet_columns import create_schema, to_record_batch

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
