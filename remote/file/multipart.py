"""Multipart uploads in a `file:` bucket. The parts are written into one file in `.tierd-meta/uploads/<id>/`."""

import json
import secrets
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from tierd.base.bounded_input import parse_json, read_file
from tierd.base.errors import CorruptFile
from tierd.base.files import is_directory
from tierd.remote import crc
from tierd.remote.errors import NotFound, RequestRefused
from tierd.remote.file.bucket_directory import BucketDirectory, map_os_errors
from tierd.remote.file.object_metadata import MAX_META_BYTES
from tierd.remote.store import ObjectInfo, UploadData, UploadInfo
from tierd.remote.upload_data import size_of, verified_pieces

CommitObject = Callable[[str, Path, int, Mapping[str, str]], ObjectInfo]
"""Turns a durable file into an object: `FileStore.name`."""


def create_upload(
    folders: BucketDirectory,
    name: CommitObject,
    key: str,
    metadata: Mapping[str, str],
    part_bytes: int,
    *,
    started_ms: int,
) -> FileUpload:
    folder = folders.uploads / secrets.token_hex(12)
    folders.make_folder(folder)
    info = {"key": key, "started_ms": started_ms}
    folders.disk.write_new(folder / "info.json", json.dumps(info).encode())
    folders.disk.open(folder / "data", create=True).close()
    return FileUpload(folders, name, folder, key, metadata, part_bytes)


def find_uploads(folders: BucketDirectory, prefix: str) -> Iterator[UploadInfo]:
    """Yield the uploads in progress. One whose creation was interrupted by a crash has no key and is skipped."""
    if not is_directory(folders.uploads):
        return
    for folder in sorted(folders.uploads.iterdir()):
        with suppress(FileNotFoundError, CorruptFile, ValueError, KeyError):
            info = parse_json(read_file(folder / "info.json", MAX_META_BYTES), folder.name)
            if info["key"].startswith(prefix):
                yield UploadInfo(info["key"], folder.name, int(info["started_ms"]))


def remove_upload(folders: BucketDirectory, upload_id: str) -> None:
    """Remove the upload's folder if it exists."""
    folder = folders.uploads / upload_id
    if folder.parent != folders.uploads:
        return
    folders.remove(folder / "data")
    folders.remove(folder / "info.json")
    with suppress(FileNotFoundError):
        folders.disk.rmdir(folder)


class FileUpload:
    """Writes each part at position `(number - 1) * part_bytes` of one file, and renames that file on completion."""

    def __init__(
        self,
        folders: BucketDirectory,
        name: CommitObject,
        folder: Path,
        key: str,
        metadata: Mapping[str, str],
        part_bytes: int,
    ) -> None:
        self.key = key
        self.upload_id = folder.name
        self._folders = folders
        self._commit = name
        self._file = folder / "data"
        self._metadata = metadata
        self._part_bytes = part_bytes
        self._parts: dict[int, tuple[int, int]] = {}
        self._lock = threading.Lock()
        self._done: ObjectInfo | None = None

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        size = size_of(data)
        if number < 1 or size > self._part_bytes:
            raise RequestRefused(self.key, "InvalidPart", f"invalid part number {number} or size {size}")
        with self._lock:
            self._parts.pop(number, None)  # a failure may leave an earlier version of the part half overwritten
        with map_os_errors(self.key):
            pieces = verified_pieces(self.key, data, crc32c)
            self._folders.write_pieces(self._file, pieces, (number - 1) * self._part_bytes)
        with self._lock:
            self._parts[number] = (crc32c, size)

    def complete(self) -> ObjectInfo:
        if self._done is not None:
            return self._done
        with self._lock:
            parts = [self._parts[number] for number in sorted(self._parts)]
            is_contiguous = sorted(self._parts) == list(range(1, len(parts) + 1))
        if not parts or not is_contiguous or any(size != self._part_bytes for _, size in parts[:-1]):
            raise RequestRefused(
                self.key, "InvalidPart", "parts are missing, or a part other than the last is too short"
            )
        with map_os_errors(self.key), self._folders.locked(self.key):
            try:
                self._truncate_and_sync(sum(size for _, size in parts))
            except FileNotFoundError as error:
                raise NotFound(f"{self.key} (upload {self.upload_id})") from error
            self._done = self._commit(self.key, self._file, crc.combine_all(parts), self._metadata)
            remove_upload(self._folders, self.upload_id)
        return self._done

    def _truncate_and_sync(self, size: int) -> None:
        file = self._folders.disk.open(self._file)
        try:
            file.truncate(size)  # an earlier version of the last part may have been longer
            file.fsync()
        finally:
            file.close()

    def abort(self) -> None:
        with map_os_errors(self.key):
            remove_upload(self._folders, self.upload_id)
