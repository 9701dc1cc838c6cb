"""A host with two data disks and a state directory, which can crash, lose them, and return to a snapshot."""

import os
import re
import shlex
import shutil
import signal
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from kit.harnesses.bucket import BucketFixture
from kit.harnesses.daemon_ops import until
from kit.servers.daemon import Daemon, StartupFailed
from tierd.base.ids import PartitionId
from tierd.storage.format.file_names import RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.metadata_files import read_checkpoint
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.logdir.commit_journal import read_journal
from tierd.storage.recovery.directory_inspection import list_log_directory

_MAX_REFUSALS = 3


class Host(Daemon):
    def __init__(self, root: Path, address: str, bucket: BucketFixture, options: Sequence[str]) -> None:
        self.disks = (root / "disk0", root / "disk1")
        for disk in self.disks:
            disk.mkdir(parents=True)
        extra = ["--data", str(self.disks[1]), *bucket.set_args, *options]
        super().__init__(self.disks[0], bucket.url, root / "state", extra, bucket.env, address)
        self._snapshot = root / "snapshot"
        self._command: list[str] = []

    def command(self) -> list[str]:
        return self._command

    def serve(self, *flags: str) -> None:
        """Start with *flags*. If that is refused, run the command that the refusal prints."""
        self._command = [*super().command(), *flags]
        for _ in range(_MAX_REFUSALS):
            earlier = self.log.read_text() if self.log.exists() else ""
            try:
                self.start()
            except StartupFailed as failure:
                output = failure.output.removeprefix(earlier)
                advised = re.findall(r"`(tierd serve [^`]*)`", output)
                if not failure.is_refusal or not advised:
                    raise StartupFailed(failure.exit_code, output) from None
                self._command = [sys.executable, "-m", *shlex.split(advised[-1])]
            else:
                return
        self.start()

    def crash(self) -> None:
        """Kill all processes at the same moment."""
        pids = _freeze(self)
        for pid in reversed(pids):
            os.kill(pid, signal.SIGKILL)
        self.kill()
        until("the processes have ended", lambda: _list_thread_states(pids) <= set("ZX"))

    def lose_page_cache(self) -> int:
        """After a crash, zero the batches that only the commit journal keeps, and reboot. Return their size."""
        lost_bytes = 0
        for disk in self.disks:
            entries, flushed = read_journal(disk).entries, read_checkpoint(disk / RECOVERY_POINT_CHECKPOINT)
            for name, directory in list_log_directory(disk).partitions.items():
                for entry in entries.get(PartitionId(read_topic_id(directory), name.partition), ()):
                    path = directory / segment_file(entry.base, Suffix.LOG)
                    if entry.next_offset > flushed.get(name, 0) and path.exists():
                        with path.open("r+b") as file:
                            lost_bytes += os.pwrite(file.fileno(), bytes(len(entry.batches)), entry.position)
        self.env["BOOT_ID"] = uuid.uuid4().hex
        return lost_bytes

    @property
    def has_snapshot(self) -> bool:
        return self._snapshot.exists()

    def take_snapshot(self) -> None:
        """Copy the directories of the running daemon as they are at one moment."""
        shutil.rmtree(self._snapshot, ignore_errors=True)
        with frozen(self):
            for path in (*self.disks, self.state):
                shutil.copytree(path, self._snapshot / path.name, ignore=shutil.ignore_patterns("*.sock", "ballast"))

    def roll_back(self, *, in_place: bool) -> None:
        """Put the snapshot back. Unless that is *in_place*, the directories get new inodes, as from a backup."""
        for path in (*self.disks, self.state):
            if in_place:
                for child in path.iterdir():
                    shutil.rmtree(child) if child.is_dir() else child.unlink()
            else:
                replace_with_empty(path)
            shutil.copytree(self._snapshot / path.name, path, dirs_exist_ok=True)


@contextmanager
def frozen(daemon: Daemon) -> Iterator[None]:
    """Stop all processes of *daemon* during the block."""
    pids = _freeze(daemon)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _freeze(daemon: Daemon) -> list[int]:
    pids = [daemon.pid, *daemon.tierer_pids(), *daemon.worker_pids()]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    until("the processes have stopped", lambda: _list_thread_states(pids) <= set("TZX"))
    return pids


def replace_with_empty(directory: Path) -> None:
    empty = directory.with_suffix(".new")
    empty.mkdir()
    shutil.rmtree(directory)
    empty.rename(directory)


def _list_thread_states(pids: Sequence[int]) -> set[str]:
    states = set()
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                states.add((thread / "stat").read_text().rpartition(") ")[2][0])
    return states
