"""One data file of an export while it is being written. Blocking."""

from tierd.archive.records.events import RecordBlock
from tierd.tools.export.export_target import ExportTarget
from tierd.tools.export.file_encoders import EncoderFactory, FileFormat
from tierd.tools.export.file_names import data_file_name
from tierd.tools.export.progress import ExportedFile


class DataFile:
    """A file under its temporary name. Call `finish` or `discard`. The other methods raise the target's errors."""

    def __init__(
        self,
        target: ExportTarget,
        file_format: FileFormat,
        new_encoder: EncoderFactory,
        partition: int,
        first_offset: int,
        folder: str = "",
    ) -> None:
        self.partition, self.folder = partition, folder
        self.uncompressed_bytes = self._records = self._size_bytes = 0
        self._name = folder + data_file_name(partition, first_offset, file_format)
        self._file = target.create(self._name)
        try:
            self._encoder = new_encoder(self._write)
        except BaseException:
            self._file.discard()
            raise

    def add(self, block: RecordBlock) -> None:
        self.uncompressed_bytes += self._encoder.add(block)
        self._records += len(block.records)

    def finish(self) -> list[ExportedFile]:
        self._encoder.finish()
        self._file.finish()
        return [ExportedFile(self._name, self._records, self._size_bytes)]

    def discard(self) -> None:
        self._encoder.abort()
        self._file.discard()

    def _write(self, data: bytes) -> None:
        self._file.write(data, self._size_bytes)
        self._size_bytes += len(data)
