"""Ends an archive of mirror or watch mode at the cut, before own mode claims it. Blocking.

A promotion keeps the topic ids and the prefix, so it cannot simply leave the later records out, as a restore does: new
records get their offsets. Two things must never happen. A record must not be deleted before another object has it, and
clients must not be served from logs of which only some are cut. The steps are:

1. Check that the archive has a cut and that the keys to read it are there. Until now, nothing is written.
2. Write a fence, after which the mirror or the watch mode nodes add nothing.
3. Plan the cut with the write-ahead log, as a restore does (`planner.py`), but from the end of each partition
   (`recent_segments.py`).
4. Copy the records after the cut to displaced topics, from the bucket and the mirror's disk (`displaced_writer.py`).
5. Write the *cut record* (`remote/metadata/cut_record.py`). It has the end offsets and the group offsets.
6. Truncate the logs in the bucket (`truncation.py`), and have the caller remove the local logs that are too long.
7. Write a claim whose first appends are the end offsets. Readers and later runs then ignore whatever an earlier run has
   at or after them, also in the write-ahead log.

An attempt that ends before step 5 has changed no log, and the next one plans again. After it, the next one continues at
step 6, even on another host. After step 7, the ordinary startup finds a bucket that ends at the cut, and takes the
group offsets from the record.
"""

import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tierd.archive.catalog.catalog import IN_MEMORY, Catalog
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.wal.presence import read_intact_claim
from tierd.archive.wal.tail import read_wal_tail
from tierd.archive.wal.view.opening import open_wal_view
from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import StartRefused
from tierd.base.ids import ID_BYTES, Uuid
from tierd.remote.metadata import claims
from tierd.remote.metadata.archive_id import check_archive, read_archive
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.metadata.cut_record import CUT_RECORD, CutRecord, read_cut_record
from tierd.remote.store_factory import Bucket
from tierd.storage.fs.scratch_directory import open_scratch_directory
from tierd.tiering.model.options import OpenRequest, TiererOptions
from tierd.tiering.startup.owner_check import check_mode, check_owner
from tierd.tiering.upload.runner import create_resources
from tierd.tiering.upload.upload_window import UploadWindow
from tierd.tools.restore.in_place.displaced_writer import keep_displaced
from tierd.tools.restore.in_place.planner import build_record, check_cut, plan_cut
from tierd.tools.restore.in_place.slice_uploader import SliceUploader
from tierd.tools.restore.in_place.truncation import truncate_logs

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class InPlaceCut:
    """One attempt. *request* describes the startup, and its views are the mirror's logs."""

    bucket: Bucket
    disk: Disk
    clock: Clock
    options: TiererOptions
    request: OpenRequest
    remove_local_logs: Callable[[CutRecord], None]
    check_stop: Callable[[], None]
    """Raises to end the attempt."""

    def run(self) -> bool:
        """Return False if the archive has no topic to cut. Raises TierdError and OSError."""
        store, keys = self.bucket.store, self.bucket.keys
        epochs = claims.list_claimed_epochs(store, keys)
        made = list(filter(None, self.bucket.transfers.map(partial(read_intact_claim, self.bucket), epochs)))
        archive = read_archive(store, keys)
        if archive is not None:
            check_archive(archive, self.request.archive_id, self.bucket.url)
        check_mode(self.bucket, archive, made, self.request)
        check_owner(self.bucket, made[-1] if made else None, self.request)
        log_epoch = self.request.local_epoch
        if read_cut_record(store, keys) is None:
            with closing(Catalog.open(IN_MEMORY)) as catalog:
                archived_epoch = check_cut(BucketInventory(self.bucket, catalog), self.request.views)
            if archived_epoch is None:
                return False
            self._require_wal_key(made)
            log_epoch = max(log_epoch, archived_epoch)
        fence = self._write_fence(epochs, claims.next_epoch(epochs, None, [log_epoch]))
        with (
            open_scratch_directory(self.options.state_dir) as scratch,
            closing(Catalog.open(IN_MEMORY)) as catalog,
        ):
            uploader = self._create_uploader(fence, catalog, scratch)
            record = read_cut_record(store, keys) or self._decide(uploader)
            truncate_logs(uploader, record)
        self.remove_local_logs(record)
        wal_last = read_wal_tail(self.bucket, [*made, fence]).last
        self._require_fence(fence)
        claims.put_claim(store, keys, replace(fence, epoch=fence.epoch + 1, topics=record.topics, wal_last=wal_last))
        return True

    def _require_wal_key(self, made: Sequence[OwnerClaim]) -> None:
        preamble = read_wal_tail(self.bucket, made).preamble
        encryption = None if preamble is None else preamble.header.encryption
        if encryption is not None and encryption.key_id not in self.bucket.ring.ids:
            raise StartRefused(
                f"the write-ahead log in {self.bucket.url} is encrypted with the key {encryption.key_id!r}; add its "
                "file to remote.encryption.key.files"
            )

    def _write_fence(self, known_epochs: Sequence[int], epoch: int) -> OwnerClaim:
        store, keys, identity = self.bucket.store, self.bucket.keys, self.request.identity
        fence = OwnerClaim(
            epoch=epoch,
            incarnation=Uuid(os.urandom(ID_BYTES)),
            holder=identity.holder,
            host=identity.host,
            claimed_ms=self.clock.now_ms(),
            writes_wal=False,
        )
        self.check_stop()
        claims.put_claim(store, keys, fence)
        if set(claims.list_claimed_epochs(store, keys)) - {*known_epochs, epoch}:
            raise StartRefused(f"another tierd has claimed {self.bucket.url} meanwhile: stop it, and start again")
        time.sleep(self.options.fence_wait_ms / 1000)
        return fence

    def _require_fence(self, fence: OwnerClaim) -> None:
        self.check_stop()
        claims.check_not_fenced(self.bucket.store, self.bucket.keys, fence.epoch)

    def _create_uploader(self, fence: OwnerClaim, catalog: Catalog, scratch: Path) -> SliceUploader:
        window = UploadWindow(self.bucket.transfers, lambda: self.options.remote)
        return SliceUploader(
            bucket=self.bucket,
            disk=self.disk,
            resources=create_resources(self.bucket, catalog, self.clock, self.options, window),
            fence=fence,
            require_owned=partial(self._require_fence, fence),
            scratch=scratch,
        )

    def _decide(self, uploader: SliceUploader) -> CutRecord:
        """Steps 3 to 5."""
        with open_wal_view(self.bucket, parent=uploader.scratch) as view, closing(Catalog.open(IN_MEMORY)) as catalog:
            planned = plan_cut(BucketInventory(view.bucket, catalog), self.request.views)
            log.info("ending the logs at the cut", extra={"partitions_with_later_records": len(planned.tails)})
            kept = keep_displaced(uploader, view.bucket, planned)
            record = build_record(planned, kept, wal_failures=() if view.report is None else view.report.failures)
        uploader.require_owned()
        CUT_RECORD.put(self.bucket.store, self.bucket.keys.cut_record, record, if_none_match=True)
        return record
