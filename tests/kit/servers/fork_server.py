"""A fork server that starts tierd processes for a tenth of the CPU time, because it has already imported tierd.

Each new process becomes a child of the requester and has its own command line, so signals, exit codes and /proc behave
as for any child. Tests start tierd this way unless they are marked `cold_start`. Benchmarks start it normally.
"""

import asyncio
import atexit
import ctypes
import fcntl
import functools
import gc
import itertools
import json
import os
import resource
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NoReturn

from kit.paths import KIT, REPOSITORY, TESTS
from kit.pidfd import pidfd_open

_SUBREAPER = 36
"""PR_SET_CHILD_SUBREAPER of prctl(2)."""
_LINE_BYTES = 8_000
"""Space reserved for the command line of a forked process."""
_REQUEST_BYTES = 100_000
_HIGH = 100
"""A descriptor number above all that the fork server uses."""
_STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "TZ", "CLOCK_SKEW_S", "TIERD_NO_EXTENSIONS")
"""Prefixes of the environment variables that are read before the fork."""
_CHILD_MODULES = ("tierd.daemon.tierer", "tierd.broker.worker")
_ADOPTION = threading.Lock()
"""One for all servers, because the subreaper flag belongs to the whole process."""

is_enabled = False
"""Whether `can_start` may return True. tests/conftest.py sets it for each test."""


def can_start(command: Sequence[str], added_env: Mapping[str, str]) -> bool:
    """Whether *command* is a plain tierd that behaves the same when forked, with these additional variables."""
    is_tierd = list(command[:3]) == [sys.executable, "-m", "tierd"]
    return is_enabled and is_tierd and not any(name.startswith(_STARTUP_VARIABLES) for name in added_env)


class ForkServer:
    """The client of a fork server. Thread-safe."""

    def __init__(self, sock: socket.socket, pid: int) -> None:
        self.pid = pid
        self._sock = sock

    def spawn(self, program: Sequence[str], env: Mapping[str, str], fds: Mapping[int, int]) -> int:
        """Run *program*, a module and its arguments, like `python -m`, and return its pid.

        *fds* maps the new process's descriptor numbers to ours. The process inherits our working directory, umask and
        open file limit.
        """
        umask = int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)
        inherited = os.getcwd(), umask, resource.getrlimit(resource.RLIMIT_NOFILE)
        request = json.dumps([list(program), dict(env), list(fds), inherited]).encode()
        with _ADOPTION, _adopting():
            socket.send_fds(self._sock, [request], list(fds.values()))
            return int(self._sock.recv(20))


@contextmanager
def _adopting() -> Iterator[None]:
    """Make this process a subreaper, so that orphaned descendants become its children."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SUBREAPER, 0, 0, 0, 0)


@functools.cache
def shared_server() -> ForkServer:
    """Return this process's fork server, which runs until this process exits."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    paths = os.pathsep.join(map(str, (KIT / "lean", TESTS, REPOSITORY)))
    command = [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), " " * _LINE_BYTES]
    with theirs:
        process = subprocess.Popen(
            command, pass_fds=[theirs.fileno()], env=os.environ | {"PYTHONPATH": paths, "MALLOC_ARENA_MAX": "2"}
        )

    def end() -> None:
        ours.close()
        process.wait()

    atexit.register(end)
    return ForkServer(ours, process.pid)


def forked() -> ForkServer:
    """Fork a server with everything that this process has imported. Call it before creating threads, files or a
    loop."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pid = os.fork()
    if pid == 0:
        ours.close()
        _serve(theirs)
    theirs.close()
    return ForkServer(ours, pid)


# --- handles for forked processes -----------------------------------------------------------------------------------
class ForkedProcess:
    """The subset of subprocess.Popen that tests use."""

    def __init__(self, pid: int, stdout: IO[str] | None = None) -> None:
        self.pid = pid
        self.stdout = stdout
        self.returncode: int | None = None
        self._ended = pidfd_open(pid)

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._ended, select.POLLIN)
            if not poller.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            self._reap()
        assert self.returncode is not None
        return self.returncode

    def _reap(self) -> None:
        self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        os.close(self._ended)

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class AsyncForkedProcess(ForkedProcess):
    """The subset of asyncio.subprocess.Process that tierd uses."""

    async def wait(self) -> int:  # type: ignore[override]
        if self.returncode is None:
            loop, ended = asyncio.get_running_loop(), asyncio.Event()
            loop.add_reader(self._ended, ended.set)
            try:
                await ended.wait()
            finally:
                loop.remove_reader(self._ended)
            self._reap()
        assert self.returncode is not None
        return self.returncode


def popen(command: Sequence[str], *, stderr: IO[str], env: Mapping[str, str]) -> ForkedProcess:
    """Start `PYTHON -m MODULE ARGS...` through the fork server, with its stdout in a pipe."""
    module = command.index("-m") + 1
    reading, writing = os.pipe()
    with open(os.devnull) as nothing, open(writing, "w") as out:
        fds = {0: nothing.fileno(), 1: out.fileno(), 2: stderr.fileno()}
        pid = shared_server().spawn(command[module:], env, fds)
    return ForkedProcess(pid, open(reading))


def run(command: Sequence[str], *, env: Mapping[str, str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Run `PYTHON -m MODULE ARGS...` through the fork server, and capture its output."""
    with open(os.devnull) as nothing, tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        fds = {0: nothing.fileno(), 1: out.fileno(), 2: err.fileno()}
        process = ForkedProcess(shared_server().spawn(command[command.index("-m") + 1 :], env, fds))
        try:
            process.wait(timeout_s)
        finally:
            process.kill()
            code = process.wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(command, code, out.read(), err.read())


def patch_subprocess_exec(started: Mapping[str, Sequence[str]], get_server: Callable[[], ForkServer]) -> None:
    """Patch asyncio so that `PYTHON -m MODULE --fd N ...` runs the program `started[MODULE]` through the fork
    server."""
    real = asyncio.create_subprocess_exec

    async def start(*command: str, pass_fds: Sequence[int] = (), env: Mapping[str, str], **how: Any) -> Any:
        module = command.index("-m") + 1 if "-m" in command else 0
        if command[module] not in started:
            return await real(*command, pass_fds=pass_fds, env=env, **how)
        words = ["3" if before == "--fd" else word for before, word in itertools.pairwise(command[module:])]
        with open(os.devnull) as nothing:
            fds = {0: nothing.fileno(), 1: 1, 2: 2, 3: pass_fds[0]}
            return AsyncForkedProcess(get_server().spawn([*started[command[module]], *words], env, fds))

    vars(asyncio)["create_subprocess_exec"] = start


# --- in the fork server -----------------------------------------------------------------------------------------------
def _serve(sock: socket.socket) -> NoReturn:
    """Serve requests until the client disconnects. Each forked child also exits from here, after running its
    program."""
    gc.freeze()
    while True:
        raw, received, _, _ = socket.recv_fds(sock, _REQUEST_BYTES, 8)
        if not raw:
            os._exit(0)
        program, env, numbers, (directory, umask, file_limits) = json.loads(raw)
        adopted, signal_adopted = os.pipe()
        read_pid, write_pid = os.pipe()
        intermediate = os.fork()
        if intermediate == 0:
            if pid := os.fork():
                os.write(write_pid, b"%d" % pid)
                os._exit(0)
            os.close(signal_adopted)
            os.read(adopted, 1)  # returns at end of file, once the requester has become our parent
            sock.detach()
            _install_fds(dict(zip(numbers, received, strict=True)))
            os.chdir(directory)
            os.umask(umask)
            resource.setrlimit(resource.RLIMIT_NOFILE, file_limits)
            _run(program, env)
        os.waitpid(intermediate, 0)
        sock.send(os.read(read_pid, 20))
        for fd in (*received, adopted, signal_adopted, read_pid, write_pid):
            os.close(fd)


def _install_fds(fds: Mapping[int, int]) -> None:
    """Move these descriptors to the given numbers and close all others."""
    high = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, _HIGH) for number, fd in fds.items()}
    os.closerange(0, _HIGH)
    for number, fd in high.items():
        os.dup2(fd, number)
    os.closerange(_HIGH, max(high.values()) + 1)


def _run(program: Sequence[str], env: Mapping[str, str]) -> NoReturn:
    os.environ.clear()
    os.environ.update(env)
    _set_command_line([sys.executable, "-m", *program])
    sys.argv = list(program)
    if replicas := sys.modules.get("tierd.watch.model.replicas"):
        replicas._PROCESS_SALT = os.urandom(len(replicas._PROCESS_SALT))  # it must differ in each process
    if program[0] == "tierd":
        children = forked()
        patch_subprocess_exec({module: (module,) for module in _CHILD_MODULES}, lambda: children)
    try:
        runpy.run_module(program[0], run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if not isinstance(ended.code, int):
            raise
        _exit(ended.code)
    _exit(0)


def _exit(code: int) -> NoReturn:
    """Exit as the interpreter does, but without freeing the modules, which would copy most of the inherited memory."""
    threading._shutdown()  # waits for the threads that are not daemons
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _set_command_line(words: Sequence[str]) -> None:
    """Overwrite this process's command line."""
    stat = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, stop = int(stat[45]), int(stat[46])
    line = b"".join(word.encode() + b"\0" for word in words)
    assert len(line) < stop - start, "a command line is too long for the fork server's"
    ctypes.memmove(start, line.ljust(stop - start, b"\0"), stop - start)


if __name__ == "__main__":
    from kit.servers.preload import preload

    gc.disable()
    preload()
    gc.freeze()
    gc.enable()
    _serve(socket.socket(fileno=int(sys.argv[1])))
