"""Uploads one segment and commits it (remote/PROTOCOLS.md, "Writing a segment"). Blocking; runs in a thread.

1. Record COPY_STARTED in the catalog, under a new segment id for each attempt.
2. Upload `.log` and `.indexes` concurrently, validating every batch and the sizes and checksums in the responses.
3. Check that this tierer has not been fenced.
4. Write the `.rsm-manifest` object. This is the commit point.
5. Check again, because a new owner ignores a manifest that arrives after it has listed the bucket.
6. Record COPY_FINISHED.

If the `.indexes` depend on the previous segment, they are uploaded only when that is committed. If a segment of Kafka
has erased keys, a copy without their records is uploaded instead.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.units import show_ms
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import NO_LAYOUT, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import server_time_ms
from tierd.remote.crc import crc32c
from tierd.remote.errors import PreconditionFailed
from tierd.remote.format.key_erasures import PartitionErasures
from tierd.remote.format.rewrites import create_rewritten_id
from tierd.remote.format.segment.chunk_index import ChunkIndex
from tierd.remote.format.segment.manifest import (
    Manifest,
    ManifestEncryption,
    SegmentExtras,
    encode_manifest,
    join_indexes,
    to_metadata,
)
from tierd.remote.format.segment.transform import Transform
from tierd.remote.object_keys import SegmentName, check_object_size
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.compaction.cleaner import has_erased_keys
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.compaction.job import SourceSegment
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.records import iter_records
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.interface.options import TiererOptions
from tierd.tiering.upload import index_files
from tierd.tiering.upload.archive_history import ArchiveHistory
from tierd.tiering.upload.batch_validator import STEP_BYTES, BatchValidator
from tierd.tiering.upload.erased_copy import KafkaSegment
from tierd.tiering.upload.log_object import (
    ObjectUpload,
    StorageEncoding,
    UploadWindow,
    ValidatingLogReader,
    check_response,
    is_definite_refusal,
    is_worth_compressing,
    send_log,
)
from tierd.tiering.upload.segment_slice import SegmentSlice, locate_data


class UploadCancelled(TierdError):
    """An upload was stopped because the tierer is shutting down, paused or fenced, or its records were erased."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriterIdentity:
    """Identifies the uploading run in the objects' user metadata. It is only a hint."""

    epoch: int
    incarnation: Uuid | None


@dataclass(frozen=True, slots=True)
class UploadResources:
    bucket: Bucket
    catalog: Catalog
    clock: Clock
    options: TiererOptions
    window: UploadWindow
    correct_ms: Callable[[int], int] = lambda stamp_ms: stamp_ms
    """The bucket gets corrected append times, because only this host knows that its clock was slow."""
    find_erased_keys: Callable[[PartitionId, int], ErasedKeys | None] = lambda part, offset: None
    """Returns the keys for which an upload is refused."""
    list_key_erasures: Callable[[PartitionId], PartitionErasures] = lambda part: ()
    """Returns the erasures whose records Kafka's files may still have. An upload from those leaves them out."""


class SegmentUploader:
    """One attempt to upload one segment. Call `run` once, or `stage` and then `commit` or `discard`.

    *stopping* is polled between parts. *require_owned* is called just before the commit and raises to prevent it.
    *history* corrects the transaction index and producer snapshot if they disagree with the archived segments.
    An owner that can be fenced calls `write_manifest`, confirms its ownership and calls `finish`, instead of `commit`.
    With a *rewritten_id*, the row is that of a failed upload until the caller swaps it in, instead of calling `finish`.
    """

    def __init__(
        self,
        resources: UploadResources,
        owner: WriterIdentity,
        view: PartitionView,
        segment: SegmentView,
        *,
        stopping: Callable[[], bool] = lambda: False,
        require_owned: Callable[[], None] = lambda: None,
        on_bytes: Callable[[int], None] = lambda _: None,
        history: ArchiveHistory | None = None,
        rewritten_id: Uuid | None = None,
    ) -> None:
        self._history = history
        self._resources = resources
        self._owner = owner
        self._view = view
        self._segment = segment
        self._stopping = stopping
        self._require_owned = require_owned
        self._on_bytes = on_bytes
        self._started_ms = resources.clock.monotonic_ms()
        self._indexes_sent = False
        self._complete: Callable[[], tuple[CatalogSegment, bytes]] | None = None
        """Set once `.log` is stored. It stores `.indexes` if that has waited, and returns the row and its manifest."""
        self.depends_on_previous = False
        """Whether `write_manifest` needs the catalog row of the previous segment. Set by `stage`."""
        self._stored_nothing = False
        file_base, self._position = locate_data(segment)
        self._path = view.directory / file_names.log_file(file_base)
        self._is_rewrite = rewritten_id is not None
        self._erasure_ids: set[Uuid] | None = None
        """The erasures that `stage` has applied."""
        self._row = self._initial_row(segment, rewritten_id or Uuid(os.urandom(16)))

    @property
    def stored_bytes(self) -> int:
        """The size of the `.log` object, once the manifest is written."""
        return self._row.remote.log_bytes

    @property
    def row(self) -> CatalogSegment:
        """The complete row, once the manifest is written."""
        return self._row

    def run(self) -> CatalogSegment:
        """Return the committed row.

        Raises CorruptFile for a corrupt local segment, RemoteUnavailable (retriable), UploadCancelled, OSError, and
        whatever *require_owned* raises. The catalog then still accounts for every uploaded object: the row is
        COPY_STARTED if the outcome of the commit is unknown, DELETE_STARTED if nothing was committed, and absent if
        nothing was stored.
        """
        self.stage()
        return self.commit()

    def stage(self) -> None:
        """Store everything but the manifest. Readers do not see the segment yet. Raises like `run`."""
        if self._segment.size_bytes == 0:
            return
        self._check_cancelled()
        resources = self._resources
        with self._without_erased_keys() as (directory, stored):
            self._check_cancelled()
            if self._is_rewrite:
                due_ms = server_time_ms(resources.bucket.store, resources.clock) + resources.options.age_guard_ms
                resources.catalog.mark_delete_started(self._row, due_ms=due_ms)
            else:
                resources.catalog.mark_copy_started(self._row)
            with self._discard_on_error(), use_priority(Priority.BACKGROUND if self._is_rewrite else Priority.BULK):
                self._complete = self._upload(self._row, directory, stored)

    def check_staged(self, check: Callable[[CatalogSegment, bytes], None]) -> None:
        """Pass the row and its manifest to *check*, which raises to discard the upload."""
        assert self._complete is not None
        with self._discard_on_error():
            check(*self._complete())

    def commit(self) -> CatalogSegment:
        """Write the manifest and return the committed row. Raises like `run`."""
        self.write_manifest()
        return self.finish()

    def write_manifest(self) -> None:
        """Check for fencing and write the manifest. The row stays COPY_STARTED. Raises like `run`.

        It has the priority of metadata, so that the manifest does not queue behind segment data after the check.
        """
        if self._row.remote.size_bytes:
            assert self._complete is not None
            with use_priority(Priority.METADATA):
                with self._discard_on_error():
                    row, manifest = self._complete()
                    self._check_cancelled()
                    self._require_owned()
                etag = self._put_manifest(row, manifest)
            self._row = replace(row, manifest_etag=etag, manifest_crc=crc32c(manifest))

    def finish(self) -> CatalogSegment:
        """Record the segment as uploaded, and return its row."""
        done = replace(self._row, state=CopyState.COPY_FINISHED)
        self._resources.catalog.mark_copy_finished(done)
        return done

    def discard(self) -> None:
        """Schedule the uncommitted objects for deletion, at a time when no request for them can still take effect."""
        resources = self._resources
        if self._stored_nothing and not self._is_rewrite:
            resources.catalog.discard_unsent(self._row)
        else:
            due_ms = server_time_ms(resources.bucket.store, resources.clock) + resources.options.settle_ms
            resources.catalog.mark_delete_started(self._row, due_ms=due_ms)

    @contextmanager
    def _discard_on_error(self) -> Iterator[None]:
        try:
            yield
        except TierdError, OSError:
            self.discard()
            raise

    def _initial_row(self, segment: SegmentView, segment_id: Uuid) -> CatalogSegment:
        view, empty = self._view, segment.size_bytes == 0
        name = SegmentName(view.name.topic, view.id.topic_id, view.id.partition, segment.base, segment_id)
        remote = RemoteSegment(
            part=self._view.id,
            topic=self._view.name.topic,
            base=segment.base,
            next_base=segment.next_base,
            segment_id=segment_id,
            stem=self._resources.bucket.keys.stem(name),
            size_bytes=segment.size_bytes,
            indexes_bytes=0,
            log_etag=None,
            indexes_etag=None,
            log_crc=0 if empty else None,
            indexes_crc=None,
            layout=NO_LAYOUT,
            largest_timestamp_ms=segment.largest_timestamp_ms,
            largest_timestamp_offset=None,
            append_ms=self._resources.correct_ms(segment.append_ms),
            epochs=(),
        )
        return CatalogSegment(remote=remote, state=CopyState.COPY_STARTED, owner_epoch=self._owner.epoch)

    @contextmanager
    def _without_erased_keys(self) -> Iterator[tuple[Path, SegmentView]]:
        """Yield the segment to store, and its directory. Every upload passes here, whichever copy it is from."""
        view, segment, resources = self._view, self._segment, self._resources
        erasures = resources.list_key_erasures(view.id)
        self._erasure_ids = {erasure.erasure_id for erasure, _ in erasures}
        stored = view.directory, segment
        with ExitStack() as copies:
            if self._is_rewrite or not erasures:
                self._refuse_erased_keys()
            else:
                with _open_log(self._path, segment) as fd:
                    source = KafkaSegment(view, segment, fd)
                    if (keys := source.find_erased_keys(erasures)) is not None:
                        copy = source.copy_without(keys, self._read_indexes(fd), resources.options, self._stopping)
                        stored = copies.enter_context(copy)
                        thinned_id = create_rewritten_id((), resources.clock.now_ms(), is_thinned=True)
                        self._row = self._initial_row(stored[1], thinned_id)
            yield stored

    def _read_indexes(self, fd: int) -> index_files.SegmentIndexes:
        """Validate the segment without uploading it, and return its indexes."""
        segment = self._segment
        validator, load_indexes = self._create_validator(segment, self._path)
        for done in range(0, segment.size_bytes, STEP_BYTES):
            validator.feed(memoryview(os.pread(fd, min(STEP_BYTES, segment.size_bytes - done), self._position + done)))
        validator.finish()
        return load_indexes()

    def _refuse_erased_keys(self) -> None:
        view, segment = self._view, self._segment
        if (keys := self._resources.find_erased_keys(view.id, segment.base)) is None:
            return
        base, position = locate_data(segment)
        file = SourceSegment(
            base=base, next_base=segment.next_base, size_bytes=position + segment.size_bytes, append_ms=0
        )
        if has_erased_keys(view.directory, file, keys, lambda: False):
            raise TierdError(
                f"segment {segment.base} of {view.name} has erased records; repeat `tierd erase` with their keys"
            )

    def _check_cancelled(self) -> None:
        if self._stopping():
            raise UploadCancelled(f"upload of {self._path} was cancelled")
        if self._erasure_ids is not None:
            erasures = self._resources.list_key_erasures(self._view.id)
            if not self._erasure_ids.issuperset(erasure.erasure_id for erasure, _ in erasures):
                raise UploadCancelled(f"upload of {self._path} was cancelled, because keys were erased meanwhile")
        limit_ms = self._resources.options.age_guard_ms // 2  # so that a sweep never deletes an upload in progress
        if self._resources.clock.monotonic_ms() - self._started_ms > limit_ms:
            raise RemoteUnavailable(f"upload of {self._path} timed out after {show_ms(limit_ms)}")

    # --- the objects -------------------------------------------------------------------------------------------------
    def _upload(
        self, row: CatalogSegment, directory: Path, segment: SegmentView
    ) -> Callable[[], tuple[CatalogSegment, bytes]]:
        """Upload `.indexes` while the last parts of `.log` are in flight, unless they depend on earlier segments."""
        file_base, position = locate_data(segment)
        path = directory / file_names.log_file(file_base)
        validator, load_indexes = self._create_validator(segment, path)
        encoding, transfers = self._choose_encoding(directory, segment), self._resources.bucket.transfers
        with _open_log(path, segment) as fd, transfers.group() as tasks:
            upload = self._create_log_upload(tasks)
            try:
                reader = ValidatingLogReader(path, fd, segment.size_bytes, validator, position)
                chunks = send_log(reader, upload, encoding, transfers.memory)
                largest_offset = _largest_timestamp_offset(reader)
                stored, indexes = _as_stored(row, upload, encoding), load_indexes()
                send = partial(self._send_indexes, stored, validator, encoding, largest_offset)
                history = self._history if self._history and self._history.is_needed(indexes.files, validator) else None
                self.depends_on_previous = history is not None
                ready = send(indexes) if history is None else None
                log_info = upload.finish()
            except (TierdError, OSError) as error:
                upload.abort()
                self._stored_nothing = is_definite_refusal(error) and not self._indexes_sent and upload.stored_nothing
                raise
        log_etag = log_info.etag or self._fetch_etag(stored.remote.log_key)
        describe = partial(self._describe, log_etag, chunks, encoding)
        if ready is not None:
            return partial(describe, ready)

        def send_corrected() -> tuple[CatalogSegment, bytes]:
            assert history is not None
            with _open_log(self._path, self._segment):
                files = history.reconcile(indexes.files, validator, row.remote.segment_id)
            return describe(send(replace(indexes, files=files)))

        return send_corrected

    def _describe(
        self, log_etag: str | None, chunks: ChunkIndex, encoding: StorageEncoding, ready: CatalogSegment
    ) -> tuple[CatalogSegment, bytes]:
        """Return the completed row and its manifest."""
        ready = replace(ready, remote=replace(ready.remote, log_etag=log_etag))
        manifest = build_manifest(
            ready.remote,
            chunks,
            node_id=self._resources.options.node_id,
            written_ms=self._resources.clock.now_ms(),
            compressed=encoding.transform.compressed,
            encryption=encoding.encryption,
        )
        raw = encode_manifest(manifest)
        return replace(ready, manifest_bytes=len(raw)), raw

    def _create_validator(
        self, segment: SegmentView, path: Path
    ) -> tuple[BatchValidator, Callable[[], index_files.SegmentIndexes]]:
        """Return the validator, and a function that returns the indexes once the validator has seen all batches."""
        view, where = self._view, str(path)
        builder, on_batch = IndexBuilder(segment.base), None
        if isinstance(segment, SegmentSlice):
            where += f" from byte {self._position}"
            on_batch = index_files.index_batches(builder, view.settings.index_interval_bytes)
        scan_timestamps = self._resources.options.remote.scan_timestamps
        validator = BatchValidator(segment.base, segment.next_base, where, on_batch, scan_timestamps=scan_timestamps)
        load_indexes = partial(index_files.load_indexes, view, segment, validator, builder)
        if self._history is not None:
            load_indexes = partial(load_indexes, self._history.read_archived_snapshot)
        return validator, load_indexes

    def _choose_encoding(self, directory: Path, segment: SegmentView) -> StorageEncoding:
        remote = self._resources.options.remote
        compress = remote.compression == "zstd" and is_worth_compressing(directory, segment)
        secret, encryption = self._resources.bucket.ring.new_secret() or (None, None)
        return StorageEncoding(Transform(compress, secret), encryption, remote.chunk_bytes)

    def _create_log_upload(self, tasks: TaskGroup) -> ObjectUpload:
        resources = self._resources
        return ObjectUpload(
            store=resources.bucket.store,
            tasks=tasks,
            window=resources.window,
            clock=resources.clock,
            part_bytes=resources.options.remote.part_bytes,
            key=self._row.remote.log_key,
            metadata=to_metadata(SegmentExtras(epoch=self._owner.epoch, incarnation=self._owner.incarnation)),
            check_cancelled=self._check_cancelled,
            on_bytes=self._on_bytes,
        )

    def _send_indexes(
        self,
        row: CatalogSegment,
        validator: BatchValidator,
        encoding: StorageEncoding,
        largest_offset: int | None,
        indexes: index_files.SegmentIndexes,
    ) -> CatalogSegment:
        body, layout = join_indexes(indexes.files, encoding.transform.store_index)
        check_object_size(row.remote.indexes_key, len(body))
        crc = crc32c(body)
        remote = replace(
            row.remote,
            indexes_bytes=len(body),
            indexes_crc=crc,
            layout=layout,
            largest_timestamp_ms=_largest_ms(validator),
            largest_timestamp_offset=largest_offset,
            smallest_timestamp_ms=validator.smallest_ms,
            epochs=indexes.epochs,
        )
        ready = replace(row, remote=remote, records=validator.records)
        self._check_cancelled()
        metadata = build_object_metadata(ready, self._owner)
        stored = self._resources.bucket.store.put(remote.indexes_key, body, crc32c=crc, metadata=metadata)
        self._indexes_sent = True
        check_response(stored, len(body), crc)
        return replace(ready, remote=replace(remote, indexes_etag=stored.etag or self._fetch_etag(remote.indexes_key)))

    def _fetch_etag(self, key: str) -> str | None:
        """Request the ETag that an upload response omitted, as Ceph RGW does for multipart uploads."""
        return self._resources.bucket.store.head(key).etag or None

    # --- the commit --------------------------------------------------------------------------------------------------
    def _put_manifest(self, row: CatalogSegment, manifest: bytes) -> str | None:
        """Write the manifest and return its ETag, if known. After an unknown outcome, the row stays COPY_STARTED."""
        store, key = self._resources.bucket.store, row.remote.manifest_key
        crc = crc32c(manifest)
        metadata = build_object_metadata(row, self._owner)
        try:
            return store.put(key, manifest, crc32c=crc, metadata=metadata, if_none_match=True).etag or None
        except PreconditionFailed:
            if store.get(key) != manifest:  # not our own retry; with a random id, this is no accident
                self.discard()
                raise
            return None


def _as_stored(row: CatalogSegment, log: ObjectUpload, encoding: StorageEncoding) -> CatalogSegment:
    """Return *row* with the size, checksum and key id of the `.log` object."""
    stored_bytes = None if encoding.transform.nothing else log.size_bytes
    key_id = None if encoding.encryption is None else encoding.encryption.key_id
    return replace(row, remote=replace(row.remote, log_crc=log.crc, stored_bytes=stored_bytes, key_id=key_id))


@contextmanager
def _open_log(path: Path, segment: SegmentView) -> Iterator[int]:
    """Open the segment's file, and raise CorruptFile if it has changed. A slice is checked again after the block."""
    fd = os.open(path, os.O_RDONLY)
    try:
        _require_unchanged(fd, str(path), segment)
        yield fd
        if isinstance(segment, SegmentSlice):
            _require_unchanged(fd, str(path), segment)
    finally:
        os.close(fd)


def _require_unchanged(fd: int, where: str, segment: SegmentView) -> None:
    if isinstance(segment, SegmentSlice) and segment.end is not None:
        segment.end.require_in(fd, where)
        return
    actual, size_bytes = os.fstat(fd).st_size, segment.size_bytes
    # Kafka's preallocated files have zeros after the last batch; anything else there means that the file changed.
    if actual < size_bytes or (actual > size_bytes and any(os.pread(fd, HEADER_BYTES, size_bytes))):
        raise CorruptFile(where, min(actual, size_bytes), f"file has {actual} bytes, expected {size_bytes}")


def _largest_ms(validator: BatchValidator) -> int | None:
    return None if validator.largest_ms is None or validator.largest_ms < 0 else validator.largest_ms


def _largest_timestamp_offset(reader: ValidatingLogReader) -> int | None:
    """Return the offset of the first record with the largest timestamp, or None if its batch cannot be decoded."""
    largest_ms = _largest_ms(reader.validator)
    if largest_ms is None:
        return None
    where, position = str(reader.path), reader.file_position + reader.validator.largest_at
    header = parse_header(os.pread(reader.fd, HEADER_BYTES, position), 0, where)
    raw = os.pread(reader.fd, header.size_bytes, position)
    try:
        records = iter_records(raw, header, where)
        return next((record.offset for record in records if record.timestamp_ms == largest_ms), None)
    except CorruptFile:
        return None


def build_object_metadata(row: CatalogSegment, owner: WriterIdentity) -> Mapping[str, str]:
    """Return the user metadata of the segment's `.indexes` and manifest objects."""
    extras = SegmentExtras(
        log_crc=row.remote.log_crc,
        indexes_crc=row.remote.indexes_crc,
        append_ms=row.remote.append_ms,
        largest_timestamp_offset=row.remote.largest_timestamp_offset,
        smallest_timestamp_ms=row.remote.smallest_timestamp_ms,
        records=row.records,
        epoch=owner.epoch,
        incarnation=owner.incarnation,
    )
    return to_metadata(extras)


def build_manifest(
    remote: RemoteSegment,
    chunks: ChunkIndex,
    *,
    node_id: int,
    written_ms: int,
    compressed: bool = False,
    encryption: ManifestEncryption | None = None,
) -> Manifest:
    return Manifest(
        topic=remote.topic,
        topic_id=remote.part.topic_id,
        partition=remote.part.partition,
        segment_id=remote.segment_id,
        base=remote.base,
        next_base=remote.next_base,
        largest_timestamp_ms=remote.largest_timestamp_ms,
        node_id=node_id,
        written_ms=written_ms,
        epochs=remote.epochs,
        chunks=chunks,
        layout=remote.layout,
        compressed=compressed,
        encryption=encryption,
        transactions_empty=remote.layout.transaction is None,
    )
