"""A simulated machine that runs a complete tierd and can lose power. Its bucket is a directory that stays available.

The broker runs in the test process on a PowerCutDisk, and the tierer is a child process. The SQLite databases are
outside the model, so their commits survive every power cut. Other unsynced data under the machine's root does not.
"""

import asyncio
import os
import shutil
import signal
import socket
import sqlite3
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Any

from kit.fakes.clock import FakeClock
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.fault_injection import crashing_tierer
from kit.pidfd import pidfd_open
from kit.servers import fork_server
from tierd.base.errors import Exit, RemoteUnavailable, TierdError
from tierd.broker.broker import Broker
from tierd.config.listeners import Listener
from tierd.config.location_types import HostPort
from tierd.config.model import RemoteSettings, Settings
from tierd.config.state_files import CACHE, CATALOG, ERASURES, SET_ASIDE
from tierd.daemon.control.table import create_handlers
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.startup.assembly import LocalStorage, assemble_own_mode
from tierd.daemon.startup.early_start import StartFlags
from tierd.daemon.tierer.client import TiererClient
from tierd.storage.log.log import Log

_TIERER = crashing_tierer.__name__
HANG_S = 600
"""A timeout that indicates a hang even on a very busy machine."""
fork_server.patch_subprocess_exec({_TIERER: (_TIERER,)}, fork_server.shared_server)


@dataclass
class Machine:
    """The state that persists across boots."""

    work_dir: Path
    topics: dict[str, str]
    """Topic settings, as with --set."""
    clock: FakeClock = field(default_factory=FakeClock)

    def __post_init__(self) -> None:
        self.root = self.work_dir / "machine"
        self.root.mkdir()
        self.bucket = self.work_dir / "bucket"
        self.data, self.state = self.root / "data", self.root / "data.tierd"
        self.power_off_file = self.work_dir / "power-off"
        """This file exists while the power is off."""

    @property
    def settings(self) -> Settings:
        return Settings(
            data_dirs=(self.data,),
            state_dir=self.state,
            listener=Listener(address=HostPort("127.0.0.1", 0)),
            remote=RemoteSettings(url=f"file:{self.bucket}", head_interval_ms=200, groups_interval_ms=200),
            set_overrides=self.topics,
            retention_check_ms=200,
            disk_reserve_bytes=0,
        )

    def is_unmodeled(self, path: Path) -> bool:
        """Whether *path* is a database or cache file. Those are not written through the broker's disk."""
        is_modeled = self.state / SET_ASIDE in path.parents or path.name.startswith(ERASURES)
        return self.state in path.parents and not is_modeled

    @property
    def catalog(self) -> Path:
        return self.state / CATALOG

    def corrupt_cache(self, rng: Random) -> None:
        """Simulate the loss of unsynced data in the read cache: files keep their size but are partly zeroed."""
        for path in sorted((self.state / CACHE).rglob("*")):
            if path.is_file() and rng.random() < 0.5:
                size = path.stat().st_size
                with path.open("r+b") as file:
                    file.truncate(rng.randint(0, size))
                    file.truncate(size)

    def save_catalog(self, copy: Path) -> bool:
        """Take a consistent backup, even while the tierer runs. Return False if there is no catalog yet."""
        if not self.catalog.exists():
            return False
        copy.unlink(missing_ok=True)
        with sqlite3.connect(f"file:{self.catalog}?mode=ro", uri=True) as source, sqlite3.connect(copy) as target:
            source.backup(target)
        source.close()
        target.close()
        return True

    def save_data(self, copy: Path) -> None:
        """Back up the data directory. The machine must be off."""
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(self.data, copy)

    def restore_data(self, copy: Path) -> None:
        """Restore a backup into the same data directory. The machine must be off."""
        for stale in self.data.iterdir():
            shutil.rmtree(stale) if stale.is_dir() else stale.unlink()
        shutil.copytree(copy, self.data, dirs_exist_ok=True)

    def restore_catalog(self, copy: Path | None) -> None:
        """Restore an older catalog, or delete the catalog if *copy* is None. The machine must be off."""
        for stale in self.state.glob(f"{CATALOG}*"):
            stale.unlink()
        if copy is not None:
            shutil.copy(copy, self.catalog)


class MachineRun:
    """One run of tierd, from boot to power cut. After the cut, calls raise PowerCut. Always call `end`."""

    def __init__(
        self,
        machine: Machine,
        *,
        dies_after: int | None = None,
        tierer_dies: str | None = None,
        disk: PowerCutDisk | None = None,
        recover: bool = False,
    ) -> None:
        """Cut the power after *dies_after* disk steps, or at *tierer_dies* (`before:N` or `after:N` bucket writes).

        *disk* is that of the previous run, if only the process was killed. *recover* starts a new machine that replaces
        a lost one.
        """
        self.machine = machine
        self.disk = disk or PowerCutDisk(machine.root, foreign=machine.is_unmodeled)
        self.disk.power_on(dies_after, self._cut)
        self.broker: Broker | None = None
        self.tierer: TiererClient | None = None
        self.on_cut: list[Callable[[], None]] = []
        self._tierer_dies = tierer_dies is not None
        self._off: Future[None] = Future()
        self._cutting = threading.Event()
        """Set before the first process dies. Responses received after that may come from a partly dead machine."""
        self._problems: list[BaseException | str] = []
        command = [sys.executable, "-m", _TIERER, "--unless", str(machine.power_off_file)]
        command += ["--dies", tierer_dies] if tierer_dies else []
        flags = StartFlags(take_over=recover, recover=recover)
        self._opened = LocalStorage(machine.settings, machine.clock, self.disk, tierer_command=command, flags=flags)
        self._watched: int | None = None
        self._starting: asyncio.Task[Any] | None = None
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(self._note)
        self._thread = threading.Thread(target=self._loop.run_forever, name="broker", daemon=True)

    # -- power cuts --

    def cut(self) -> None:
        """Cut the power now."""
        self.disk.cut()

    @property
    def is_off(self) -> bool:
        """Whether the power is off. Waits for a cut in progress to finish. Do not call it on the event loop."""
        if self._cutting.is_set() or self._has_lost_its_tierer():
            self._off.result(HANG_S)
        return self._off.done()

    def _has_lost_its_tierer(self) -> bool:
        """The broker sees the tierer's socket close before the kernel reports the process as dead."""
        return self._tierer_dies and self.tierer is not None and not self.tierer.ready

    def _cut(self) -> None:
        """Stop everything on the machine. Runs in the thread that performed the last step."""
        self._cutting.set()
        self.machine.power_off_file.touch()
        for pid in _tierers():
            os.kill(pid, signal.SIGKILL)
        self._off.set_result(None)
        for callback in self.on_cut:
            callback()

    def _note(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self._problems.append(context.get("exception") or context["message"])

    # -- lifecycle --

    def start(self) -> tuple[str, int]:
        """Boot until tierd is ready. Raises PowerCut; any other exception is a bug."""
        self.machine.power_off_file.unlink(missing_ok=True)
        self._thread.start()
        self._opened.open()
        try:
            return self.run(self._start())
        except TierdError, ProcessLookupError:
            if self._tierer_dies:
                self.cut()
            if self.is_off:
                raise PowerCut("while tierd started") from None
            raise

    async def _start(self) -> tuple[str, int]:
        self._starting = asyncio.current_task()
        recovery = await assemble_own_mode(self._opened)
        self.broker, self.tierer = recovery.broker, recovery.tierer
        assert self.tierer is not None
        assert self.tierer.pid is not None
        self._watched = pidfd_open(self.tierer.pid)
        self._loop.add_reader(self._watched, self._tierer_gone)
        return await self.broker.start()

    def _tierer_gone(self) -> None:
        assert self._watched is not None
        self._loop.remove_reader(self._watched)
        if not self._tierer_dies and not self._cutting.is_set():
            self._problems.append("the tierer exited unexpectedly")
        self.cut()

    def run[Result](self, work: Awaitable[Result]) -> Result:
        """Run *work* on the event loop. Raises PowerCut if the power is cut first, or TimeoutError."""

        async def done() -> Result:
            return await work

        future = asyncio.run_coroutine_threadsafe(done(), self._loop)
        wait(_any(future, self._off), HANG_S, FIRST_COMPLETED)
        will_cut = self._tierer_dies and self._watched is not None  # during startup, `start` cuts the power instead
        if self.is_off or (will_cut and future.done() and isinstance(future.exception(), RemoteUnavailable)):
            self._off.result(HANG_S)
            raise PowerCut("meanwhile")
        return future.result(0)

    def call[Result](self, work: Callable[[], Result]) -> Result:
        async def called() -> Result:
            return work()

        return self.run(called())

    @cached_property
    def erase(self) -> EraseCommand:
        assert self.broker is not None
        return EraseCommand(self.broker, self.tierer, self.disk)

    def run_command(self, name: str, **request: Any) -> None:
        """Run a command such as `tierd copy`, which must succeed."""
        assert self.broker is not None
        handler = create_handlers(self.broker, self.tierer, self.machine.state, self.erase)[name]
        answer = self.run(handler({"command": name, **request}, lambda _: None))
        if answer.exit != Exit.DONE and self.is_off:
            raise PowerCut(f"during {name}")
        assert answer.exit == Exit.DONE or self._reports_only_local_gaps(name, answer), answer.result

    def _reports_only_local_gaps(self, command: str, answer: Any) -> bool:
        """A cut can lose unflushed offsets. Commands report such a gap, and the checks of the log judge it."""
        if answer.exit != Exit.PINNED or answer.result["failures"]:
            return False
        logs, left = self.logs(), answer.result["left"]
        if command == "evict":  # it lists the segments that await their upload, also with exit code 0
            left = [row for row in left if row["reason"] == "lost"]
        return bool(left) and all(row["reason"] == "lost" and logs[row["topic"], row["partition"]].gaps for row in left)

    def end(self, *, clean: bool = False) -> None:
        """Release all resources in this process. With *clean*, shut down as on SIGTERM, with the power on."""
        try:
            if self._thread.is_alive():
                self._stopped_in_time(asyncio.run_coroutine_threadsafe(self._stop(), self._loop))
                self._loop.call_soon_threadsafe(self._loop.stop)
                self._thread.join()
            self._loop.close()
        finally:
            self._opened.close(clean=clean)
            if self._watched is not None:
                os.close(self._watched)
            self._loop.set_exception_handler(None)  # tasks left on the loop must not keep this object alive
            self.on_cut.clear()
        unexpected = [problem for problem in self._problems if not _is_cut(problem)]
        assert not unexpected, unexpected

    def _stopped_in_time(self, stopping: Future[None]) -> None:
        try:
            stopping.result(HANG_S)
        except TimeoutError as error:
            for task in asyncio.all_tasks(self._loop):
                error.add_note(f"{task}")
            raise

    async def _stop(self) -> None:
        if self._starting is not None:
            await asyncio.wait({self._starting})  # it soon notices that the tierer has exited
        if self._watched is not None:
            self._loop.remove_reader(self._watched)
        if self.broker is not None:
            with suppress(PowerCut):  # housekeeping may have found out first
                await self.broker.stop(quick=True)
        if self.tierer is not None:
            await self.tierer.close()
        left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    # -- inspection, also after the run has ended --

    @property
    def epoch(self) -> int:
        assert self.broker is not None
        return self.broker.partitions.epoch

    def logs(self) -> dict[tuple[str, int], Log]:
        if self.broker is None:
            return {}
        return {
            (partition.name.topic, partition.name.partition): partition.log
            for partition in self.broker.partitions
            if not partition.internal
        }


def _any(*futures: Future[Any]) -> set[Future[Any]]:
    return set(futures)


def _is_cut(problem: BaseException | str) -> bool:
    while isinstance(problem, BaseException):
        if isinstance(problem, PowerCut):
            return True
        problem = problem.__cause__ or problem.__context__ or ""
    return False


def _tierers() -> list[int]:
    """Return the pids of this process's children that run a tierer."""
    found = []
    for task in Path("/proc/self/task").iterdir():
        # the thread has exited, and another thread has inherited its children
        with suppress(FileNotFoundError, ProcessLookupError):
            for pid in (task / "children").read_text().split():
                if _TIERER.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    found.append(int(pid))
    return found


def hang_up(sock: socket.socket) -> None:
    """Shut *sock* down, so that a thread blocked in a read on it gets end of file."""
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return
