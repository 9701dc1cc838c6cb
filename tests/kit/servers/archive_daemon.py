"""Runs archive mode, in this process or as `tierd archive`, and provides recorded buckets as directories."""

import asyncio
import shutil
import sys
import threading
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kit.golden import golden
from kit.harnesses.daemon_ops import until
from kit.ports import free_ports
from kit.servers.daemon import Daemon
from tierd.broker.broker import Broker
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.startup.assembly import LocalStorage, assemble_read_only
from tierd.daemon.tierer.client import TiererClient
from tierd.storage.format.batch import iter_batches

if TYPE_CHECKING:
    from broker.client import Client


def aiven_bucket(folder: Path, *variants: str) -> Path:
    """Copy the recorded buckets of Aiven's plugin for these *variants* into *folder*."""
    for variant in variants:
        shutil.copytree(golden("aiven") / f"bucket-{variant}" / "tier", folder, dirs_exist_ok=True)
    return folder


def tree(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return the modification time and content of everything under *folder*."""
    return {
        path.relative_to(folder).as_posix(): (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in sorted(folder.rglob("*"))
    }


class InProcessArchive:
    """An archive mode broker on an event loop in a thread. Its tierer is a child process as usual."""

    def __init__(self, remote: str, state: Path, sets: dict[str, Any]) -> None:
        given = [f"{key}={value}" for key, value in sets.items()]
        options = CommandLineOptions(
            state=state, remote=remote, mode="archive", listen="127.0.0.1:0", sets=tuple(given)
        )
        self.settings = load(options, need_data=True)
        self.broker: Broker
        self.tierer: TiererClient
        self.address = ("", 0)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="archive", daemon=True)
        self._opened = LocalStorage(self.settings)
        self._assembled = False

    def start(self) -> None:
        self._thread.start()
        self._opened.open()
        self.run(self._start())

    async def _start(self) -> None:
        self.broker, self.tierer = await assemble_read_only(self._opened)
        self._assembled = True
        address = await self.broker.start()
        assert address is not None
        self.address = address

    def stop(self) -> None:
        try:
            if self._assembled:
                self.run(self.broker.stop())
                self.run(self.tierer.close())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
            self._opened.close(clean=True)

    def run[T](self, work: Awaitable[T]) -> T:
        async def waited() -> T:
            return await work

        return asyncio.run_coroutine_threadsafe(waited(), self._loop).result(60)

    def status(self) -> dict[str, Any]:
        return self.run(self.broker.status())

    def row(self, topic: str, partition: int = 0) -> dict[str, Any]:
        rows: list[dict[str, Any]] = self.status()["partitions"]
        return next(row for row in rows if (row["topic"], row["partition"]) == (topic, partition))


@contextmanager
def serving(bucket: Path | str, state: Path, **sets: Any) -> Iterator[InProcessArchive]:
    """Serve *bucket*, a directory or a URL. *sets* are settings, with `__` for each dot in the name."""
    remote = bucket if isinstance(bucket, str) else f"file:{bucket}"
    started = InProcessArchive(remote, state, {key.replace("__", "."): value for key, value in sets.items()})
    try:
        started.start()
        yield started
    finally:
        started.stop()


@dataclass
class ArchiveDaemon(Daemon):
    """A `tierd archive` process. `data` only determines where its log is written; `state` is required."""

    def command(self) -> list[str]:
        assert self.state is not None
        assert self.remote is not None
        listen = self.address or f"127.0.0.1:{free_ports(1)[0]}"
        words = [sys.executable, "-m", "tierd", "archive", "--state", str(self.state), "--remote", self.remote]
        return [*words, "--listen", listen, *self.extra]

    @property
    def location_args(self) -> list[str]:
        return ["--state", str(self.state)]


def local(variant: str, topic: str, stop: int) -> bytes:
    """Return the original broker's log data below offset *stop*."""
    folder = golden("aiven") / f"local-{variant}" / f"{topic}-0"
    return b"".join(path.read_bytes() for path in sorted(folder.glob("*.log")) if int(path.stem) < stop)


def fetched(client: Client, topic: str, offset: int, **how: Any) -> Any:
    """Return the first non-empty fetch response. Like a client, it repeats the fetch while the remote read is
    pending."""

    def probe() -> Any:
        got = client.fetch(topic, offset, max_wait=500, **how)
        return got if got.records else None

    return until(f"{topic} at {offset}", probe)


def fetch_until(client: Client, topic: str, stop: int, **how: Any) -> bytes:
    data, offset = b"", 0
    while offset < stop:
        records = bytes(fetched(client, topic, offset, **how).records)
        data += records
        *_, (_, last) = iter_batches(records)
        offset = last.next_offset
    return data
