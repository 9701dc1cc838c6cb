"""A data directory that fills up, and that loses unsynced appends and journal writes in a power cut."""

import errno
import os
from stat import S_ISDIR

from simulation import power_cuts
from simulation.kafka.formats import decode_batches
from simulation.kernel import kernel
from simulation.power_cuts import JOURNAL_PREFIX
from tierd.base.files import fsync_each
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.upload.segment_uploader import SegmentUploader


class DataDisk:
    """Wraps the functions of `os` for the rest of the seed.

    A power cut undoes no rename or deletion, and no overwrite outside the commit journal.
    """

    def __init__(self, path):
        self._path = path
        self.free_bytes = None
        """None if there is no limit. Deleting files frees nothing."""
        self.capacity_bytes = None
        """The space for the log files of user topics, which deletions free again. `free_bytes` takes precedence."""
        self.segment_sync_s = 0
        """How long the fsync of a segment takes. Without a delay, nothing can happen between a roll and its flush."""
        self._synced_bytes = {}
        """By inode. Each has an open descriptor, so that its number is not reused."""
        self._overwritten = {}
        """By the inode of a journal file: the position and the earlier bytes of each write since its last fsync."""
        self._synced_entries = set()
        """The paths and the inodes that a directory had at an fsync."""
        self._pwrite, self._statvfs, self._fsync = os.pwrite, os.statvfs, os.fsync
        os.pwrite, os.statvfs, os.fsync = self._write, self._measure, self._sync
        os.fdatasync = self._sync
        PosixDisk.fsync_files = fsync_each  # the compiled module would bypass `os.fsync`
        stage = SegmentUploader.stage
        SegmentUploader.stage = lambda uploader: self._require_durable(uploader._path) or stage(uploader)

    def _require_durable(self, path):
        """Guarantee 21, at the start of an upload: a power failure would leave every batch of the segment *path*."""
        if not path.is_relative_to(self._path) or not path.exists():
            return
        kernel.count("upload checked against a power failure")
        synced_bytes, raw = self._synced_bytes.get(path.stat().st_ino, 0), path.read_bytes()
        if synced_bytes >= len(raw):
            return
        journaled, end = b"".join(batches for *_, batches in power_cuts.read_journal(self._path)), 0
        for batch in decode_batches(raw):
            start, end = end, end + len(batch.raw)
            if end > synced_bytes and raw[start:end] not in journaled:
                kernel.fail(f"21: {path} is uploaded, but a power failure could take its offset {batch.base}")

    def cut_power(self, rng):
        """Keep a random part of what was appended to each file since its last fsync, sometimes followed by zeros."""
        for path in sorted(filter(os.path.isfile, self._path.rglob("*"))):
            stat = path.stat()
            if overwritten := self._overwritten.pop(stat.st_ino, None):
                self._tear(path, overwritten, rng)
            if (synced := self._synced_bytes.get(stat.st_ino, 0)) < stat.st_size:
                kept = rng.choice([synced, rng.randint(synced, stat.st_size), stat.st_size])
                os.truncate(path, kept)
                os.truncate(path, rng.choice([kept, stat.st_size]))
                kernel.record("", f"{path.relative_to(self._path)} keeps {kept} of {stat.st_size} bytes", "detail")

    def _tear(self, path, overwritten, rng):
        """Undo all, none or a part of each write."""
        with path.open("r+b") as file:
            for position, old in reversed(overwritten):
                start = rng.choice([0, 0, rng.randint(0, min(len(old), 200))])
                stop = len(old) - rng.choice([0, 0, len(old), rng.randint(0, len(old))])
                file.seek(position + start)
                file.write(old[start:stop])
                kernel.count("power failure during a journal write")
                kernel.record("", f"{path.name} loses [{start}, {stop}) of the write at {position}", "detail")

    def lose_new_segments(self):
        """Remove the segments that were created after the last fsync of their directory."""
        for path in sorted(self._path.rglob("*.log")):
            if self._synced_entries.isdisjoint([str(path), path.stat().st_ino]):
                path.unlink()
                kernel.record("", f"{path.relative_to(self._path)} is lost", "detail")

    def sync_all(self):
        for path in sorted(self._path.rglob("*")):
            self._sync(fd := os.open(path, os.O_RDONLY))
            os.close(fd)

    def _holds(self, fd):
        return os.readlink(f"/proc/self/fd/{fd}").startswith(f"{self._path}/")

    def _is_journal(self, fd):
        return os.readlink(f"/proc/self/fd/{fd}").startswith(f"{self._path}/{JOURNAL_PREFIX}")

    def _sync(self, fd):
        if self._is_journal(fd):
            kernel.step()
        if self._holds(fd):
            if self.segment_sync_s and os.readlink(f"/proc/self/fd/{fd}").endswith(".log"):
                kernel.sleep(self.segment_sync_s)
            stat = os.fstat(fd)
            self._overwritten.pop(stat.st_ino, None)
            if stat.st_ino not in self._synced_bytes:
                os.dup(fd)
            self._synced_bytes[stat.st_ino] = stat.st_size
            for entry in os.scandir(os.readlink(f"/proc/self/fd/{fd}")) if S_ISDIR(stat.st_mode) else ():
                self._synced_entries.update([entry.path, entry.inode()])
        self._fsync(fd)

    def _write(self, fd, data, position):
        if self.free_bytes is not None and self._holds(fd) and (raw := bytes(data)):
            if not (data := raw[: self.free_bytes]):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.free_bytes -= len(data)
        if self._is_journal(fd) and (inode := os.fstat(fd).st_ino) in self._synced_bytes:
            with open(f"/proc/self/fd/{fd}", "rb") as file:  # the descriptor may be write-only
                earlier = os.pread(file.fileno(), len(data), position)
            self._overwritten.setdefault(inode, []).append((position, earlier))
        return self._pwrite(fd, data, position)

    def _measure(self, path):
        is_limited = self.free_bytes is not None or self.capacity_bytes is not None
        if not is_limited or not str(path).startswith(str(self._path)):
            return self._statvfs(path)
        free_bytes = self.free_bytes
        if free_bytes is None:
            used_bytes = sum(file.stat().st_size for file in self._path.glob("[!_]*/*.log*"))
            free_bytes = max(0, self.capacity_bytes - used_bytes)
        return os.statvfs_result((1, 1, self.capacity_bytes or 2**40, free_bytes, free_bytes, *[2**28] * 3, 0, 255))
