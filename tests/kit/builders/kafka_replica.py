"""A partition directory that changes as Kafka's does: appends, transactions, rolls, truncation and deletion."""

import os
import shutil

from kit.builders.kafka_log_dirs import write_partition
from tierd.base.ids import TopicPartition
from tierd.storage.format import file_names
from tierd.storage.format.batch import ControlType, encode_batch, encode_control_batch, iter_batches
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.indexes import encode_entry, encode_txn_index
from tierd.storage.format.records import Record
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.watch.model.replicas import EndOffsets

_PREALLOCATED_INDEX_BYTES = 4096


class KafkaReplica:
    def __init__(self, log_dir, clock, name=TopicPartition("orders", 0)):  # noqa: B008 - immutable
        self.name, self.clock = name, clock
        self.directory = write_partition(log_dir, str(name), (0, 0))
        self.batches, self.bases, self.epochs = [], [0], [(0, 0)]
        self.end = 0
        self._set_mtime(self.directory / file_names.PARTITION_METADATA)

    @property
    def log(self):
        return b"".join(self.batches)

    def append(self, batches=1, *, producer=None, timestamp_ms=None, records=1, value=b"", key=None):
        """Append data batches. With a *producer* id, they are transactional."""
        fields = {}
        if producer is not None:
            fields = {"producer_id": producer, "producer_epoch": 0, "base_sequence": 0, "attributes": TRANSACTIONAL}
        for _ in range(batches):
            time_ms, epoch = timestamp_ms or self.clock.now_ms(), self.epochs[-1][0]
            rows = [
                Record(n, time_ms, key, b"%d in %d%b" % (n, epoch, value)) for n in range(self.end, self.end + records)
            ]
            self._add(encode_batch(rows, leader_epoch=epoch, **fields), records)

    def end_transaction(self, producer, *, abort=False):
        kind = ControlType.ABORT if abort else ControlType.COMMIT
        fields = {"producer_id": producer, "producer_epoch": 0, "coordinator_epoch": 0}
        self._add(
            encode_control_batch(
                self.end, kind, timestamp_ms=self.clock.now_ms(), leader_epoch=self.epochs[-1][0], **fields
            ),
            1,
        )

    def roll(self):
        os.truncate(self._path(file_names.index_file), len(self._index()))
        (self.directory / file_names.snapshot_file(self.end)).write_bytes(encode_snapshot(self.replay()[0].entries()))
        self.bases.append(self.end)
        self._write()

    def elect(self, truncate_to=None):
        """Start a new leader epoch, after truncating the active segment in place."""
        if truncate_to is not None:
            self.batches = [raw for raw in self.batches if _header(raw).base_offset < truncate_to]
            self.end = truncate_to
            self._write()
        self.epochs.append((self.epochs[-1][0] + 1, self.end))
        lines = "".join(f"{epoch} {start}\n" for epoch, start in self.epochs)
        (self.directory / file_names.LEADER_EPOCH_CHECKPOINT).write_text(f"0\n{len(self.epochs)}\n{lines}")

    def rename_for_deletion(self):
        self.directory = self.directory.rename(self.directory.with_name(f"{self.name}.{'0' * 32}-delete"))

    def delete(self):
        shutil.rmtree(self.directory)

    def ends(self, high_watermark=None):
        """Return the end offsets that a leader would report."""
        high_watermark = self.end if high_watermark is None else high_watermark
        first_open = self.replay(high_watermark)[0].first_open
        last_stable = high_watermark if first_open is None else first_open[0]
        return EndOffsets(high_watermark=high_watermark, last_stable=last_stable, leader_epoch=self.epochs[-1][0])

    def replay(self, stop=None):
        """Return the producer state at offset *stop*, and the aborted transactions before it."""
        producers = ProducerStateManager()
        batches = [raw for raw in self.batches if stop is None or _header(raw).base_offset < stop]
        aborted = [aborted_entry(apply_batch(producers, _header(raw), raw, 0)) for raw in batches]
        return producers, [entry for entry in aborted if entry is not None]

    def headers(self, start, stop):
        return [header for header in map(_header, self.batches) if start <= header.base_offset < stop]

    def _add(self, batch, records):
        self.batches.append(batch)
        self.end += records
        self._write()

    def _active_log(self):
        return b"".join(raw for raw in self.batches if _header(raw).base_offset >= self.bases[-1])

    def _index(self):
        batches = list(iter_batches(self._active_log()))[2::3]
        return b"".join(encode_entry(header.last_offset, position, self.bases[-1]) for position, header in batches)

    def _write(self):
        """Rewrite the active segment's files in place, so that hard links follow."""
        self._path(file_names.log_file).write_bytes(self._active_log())
        self._set_mtime(self._path(file_names.log_file))
        self._path(file_names.index_file).write_bytes(self._index().ljust(_PREALLOCATED_INDEX_BYTES, b"\0"))
        aborted = [entry for entry in self.replay()[1] if entry.marker_offset >= self.bases[-1]]
        if aborted or self._path(file_names.txn_index_file).exists():
            self._path(file_names.txn_index_file).write_bytes(encode_txn_index(aborted))

    def _path(self, name):
        return self.directory / name(self.bases[-1])

    def _set_mtime(self, path):
        os.utime(path, ns=(self.clock.now_ms() * 1_000_000,) * 2)


def _header(raw):
    return next(iter_batches(raw))[1]
