"""Runs tierd with a kill point: at one chosen durable step, the broker, the tierer or both receive SIGKILL.

Run this module instead of `tierd`, with the same arguments; the tierer that it starts is instrumented too. Arm a
KillPoint by writing its JSON to $TIERD_KILL_POINT. Each process checks that file at every Disk and DiskFile operation,
registry or catalog commit, and bucket write. The process that hits it writes the step to `<file>.hit`.
"""

import functools
import json
import os
import re
import runpy
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from kit.servers import fork_server

MODULE = __spec__.name
"""The name to pass to `python -m`."""
KILL_POINT_ENV = "TIERD_KILL_POINT"
BROKER, TIERER = "broker", "tierer"
_DISK = ("open", "write_new", "fsync_file", "fsync_dir", "replace", "link_new", "unlink", "mkdir", "rmdir", "set_mtime")
_FILE = ("pwrite", "truncate", "fsync", "fdatasync")
_STORE, _UPLOAD = ("put", "begin_upload", "delete", "abort_upload"), ("put_part", "complete", "abort")
_REGISTRY = ("add", "mark_deleted", "forget", "put")
_CATALOG = (
    "put", "mark_copy_started", "mark_copy_finished", "mark_delete_started", "mark_delete_finished", "release",
    "ensure_partition", "ensure_partitions", "set_log_start", "set_copied_to", "mark_head_dirty",
    "drop_partition", "reset_partition", "set_topic", "load_topic_file", "mark_topic_clean",
    "mark_topic_dirty", "record_rewrap", "discard_unsent",
)  # fmt: skip
_HEAD_STATES = ("mark_dirty", "begin_write", "finish_write")


@dataclass(frozen=True, slots=True, kw_only=True)
class KillPoint:
    """Kills *victims* before or after the *nth* step of process *role* that matches *step*."""

    role: str
    step: str
    """A regular expression over steps such as `replace /b/t.tmp /b/t`, `catalog.release`, `bucket.put KEY`."""
    nth: int
    after: bool
    victims: tuple[str, ...]

    def arm(self, file: Path) -> None:
        hit_file(file).unlink(missing_ok=True)
        fresh = file.with_suffix(".new")
        fresh.write_text(json.dumps(asdict(self)))
        fresh.replace(file)


def hit_file(file: Path) -> Path:
    return file.with_name(file.name + ".hit")


class StepInterceptor:
    """Intercepts the durable steps of this process. Thread-safe."""

    def __init__(self, role: str, file: Path) -> None:
        self._role = role
        self._file = file
        self._parent = os.getppid()
        self._lock = threading.Lock()
        self._seen = 0
        self._kill_point: KillPoint | None = None
        self._file_version: tuple[int, int] | None = None
        self.fork_server_pid: int | None = None
        """The pid of the fork server, a child that does nothing durable and must not be killed."""

    def step(self, what: str, work: Callable[[], Any]) -> Any:
        """Run *work*, the step named *what*, unless the kill point comes first. A failed step does not count as
        completed."""
        kill_point = self._matching_kill_point(what)
        if kill_point is None:
            return work()
        if not kill_point.after:
            self._count(kill_point, what)
        result = work()
        if kill_point.after:
            self._count(kill_point, what)
        return result

    def _matching_kill_point(self, what: str) -> KillPoint | None:
        try:
            with self._lock:
                kill_point = self._load()
        except FileNotFoundError:
            return None
        return kill_point if kill_point.role == self._role and re.search(kill_point.step, what) is not None else None

    def _load(self) -> KillPoint:
        """Return the currently armed kill point. Raises FileNotFoundError."""
        stat = self._file.stat()
        if self._kill_point is None or self._file_version != (stat.st_ino, stat.st_mtime_ns):
            raw = json.loads(self._file.read_text())
            self._kill_point = KillPoint(**{**raw, "victims": tuple(raw["victims"])})
            self._file_version = stat.st_ino, stat.st_mtime_ns
            self._seen = 0
        return self._kill_point

    def _count(self, kill_point: KillPoint, what: str) -> None:
        with self._lock:
            self._seen += 1
            if self._seen != kill_point.nth:
                return
        self._kill(kill_point, what)

    def _kill(self, kill_point: KillPoint, what: str) -> None:
        fresh = self._file.with_suffix(".done")
        fresh.write_text(f"{self._role} {'after' if kill_point.after else 'before'} {what}")
        self._file.unlink(missing_ok=True)  # first, because the test may kill this process as soon as it sees the hit
        fresh.replace(hit_file(self._file))
        for role in sorted(kill_point.victims, key=lambda role: role == self._role):  # this process last
            for pid in self._pids(role):
                os.kill(pid, signal.SIGKILL)

    def _pids(self, role: str) -> list[int]:
        if role == self._role:
            return [os.getpid()]
        if role == BROKER:
            return [self._parent] if os.getppid() == self._parent else []  # else it is dead already
        return sorted(children() - {self.fork_server_pid})


def children() -> set[int]:
    """Return the pids of this process's children that have not been reaped."""
    tasks = Path("/proc/self/task").iterdir()
    return {int(pid) for task in tasks for pid in (task / "children").read_text().split()}


def _instrument(interceptor: StepInterceptor, owner: type, name: str, describe: Callable[[Sequence[Any]], str]) -> None:
    real = getattr(owner, name)

    @functools.wraps(real)
    def step(*args: Any, **kwargs: Any) -> Any:
        return interceptor.step(describe(args), lambda: real(*args, **kwargs))

    setattr(owner, name, step)


def _paths(name: str) -> Callable[[Sequence[Any]], str]:
    return lambda args: " ".join([name, *(str(arg) for arg in args if isinstance(arg, Path))])


def _file(name: str) -> Callable[[Sequence[Any]], str]:
    return lambda args: f"{name} {args[0]._path}"


def _key(name: str) -> Callable[[Sequence[Any]], str]:
    """Describe a store operation by its key or keys."""
    return lambda args: " ".join([f"bucket.{name}", *([args[1]] if isinstance(args[1], str) else args[1])])


def _upload_key(name: str) -> Callable[[Sequence[Any]], str]:
    return lambda args: f"bucket.{name} {args[0].key}"


def _named(text: str) -> Callable[[Sequence[Any]], str]:
    return lambda _: text


def instrument_durable_steps(interceptor: StepInterceptor) -> None:
    """Route every durable step of this process through *interceptor*."""
    from tierd.base.files import fsync_each
    from tierd.broker.partitions.registry import Registry
    from tierd.reader.catalog.catalog import Catalog
    from tierd.reader.catalog.partition_records import HeadStates
    from tierd.remote.stores.file.store import FileStore, FileUpload
    from tierd.remote.stores.s3.store import S3Store, S3Upload
    from tierd.storage.fs.posix_disk import PosixDisk, PosixFile

    PosixDisk.fsync_files = fsync_each  # so that each file is a step
    for name in _DISK:
        _instrument(interceptor, PosixDisk, name, _paths(name))
    for name in _FILE:
        _instrument(interceptor, PosixFile, name, _file(name))
    for name in _REGISTRY:
        _instrument(interceptor, Registry, name, _named(f"registry.{name}"))
    for name in _CATALOG:
        _instrument(interceptor, Catalog, name, _named(f"catalog.{name}"))
    for name in _HEAD_STATES:
        _instrument(interceptor, HeadStates, name, _named(f"catalog.heads.{name}"))
    for store in (FileStore, S3Store):
        for name in _STORE:
            _instrument(interceptor, store, name, _key(name))
    for upload in (FileUpload, S3Upload):
        for name in _UPLOAD:
            _instrument(interceptor, upload, name, _upload_key(name))


def main() -> None:
    """Run the broker, or the tierer that an instrumented broker starts."""
    file = Path(os.environ[KILL_POINT_ENV])
    if sys.argv[1] == TIERER:
        instrument_durable_steps(StepInterceptor(TIERER, file))
        del sys.argv[1]
        runpy.run_module("tierd.daemon.tierer", run_name="__main__", alter_sys=True)
        return
    from tierd.__main__ import main as tierd

    tierers = fork_server.forked()
    interceptor = StepInterceptor(BROKER, file)
    interceptor.fork_server_pid = tierers.pid
    instrument_durable_steps(interceptor)
    fork_server.patch_subprocess_exec({"tierd.daemon.tierer": (MODULE, TIERER)}, lambda: tierers)
    tierd()


if __name__ == "__main__":
    main()
