"""Runs tierd's commands, its daemon and the daemon's child processes as simulated processes."""

import asyncio
import importlib
import importlib.util
import json
import os
import pkgutil
import shutil
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

import kio.schema
from confluent_kafka import KafkaException

import tierd
from kit.document_schemas import build_document_schemas
from simulation import printed_notes
from simulation.bucket import REQUEST_TIMEOUT_MS, Client
from simulation.kernel import Process, Violation, kernel
from tierd.broker.network.acceptor import Acceptor
from tierd.cli.main import run
from tierd.daemon.startup import power_failure
from tierd.kafka_client import admin
from tierd.kafka_client.cluster_requests import ClusterRequests, GroupListing
from tierd.kafka_client.group_offset_client import GroupOffsetClient, OffsetFetchEntry
from tierd.query.latest import key_scan
from tierd.query.records import batch_decoder
from tierd.reader.wal import view as wal_view
from tierd.remote.stores import factory
from tierd.storage.fs import temporary_directories

_EXIT_FATAL = 70
_KAFKA_APIS = (
    *("find_coordinator", "init_producer_id", "add_partitions_to_txn", "end_txn", "list_offsets"),
    *("offset_commit", "offset_fetch", "add_offsets_to_txn", "txn_offset_commit", "delete_records"),
)
_NOT_PRELOADED = ("__main__", ".s3", "testing", "doctor", "parquet", "demo", "oauthbearer")

allows_fatal_exits = False
"""Whether a child process may exit after an unexpected error, as it may when its files are damaged while it runs."""
common_settings = {}
"""Those of every `Node` of a seed."""
_hosts = {}
"""The `Node` of each daemon's process."""


def install():
    """Import tierd once for all seeds, and connect it to the simulated bucket, clients and child processes."""
    for module in pkgutil.walk_packages(tierd.__path__, "tierd."):
        if not any(part in module.name for part in _NOT_PRELOADED):
            importlib.import_module(module.name)
    build_document_schemas()
    printed_notes.install()
    for api in _KAFKA_APIS:
        for module in pkgutil.walk_packages([f"{kio.schema.__path__[0]}/{api}"], f"kio.schema.{api}."):
            importlib.import_module(module.name)
    GroupOffsetClient.fetch = _fetch_group_offsets
    admin.KafkaAdmin._open_offset_client = lambda _: None  # the simulated admin client lists the offsets
    ClusterRequests.list_groups = lambda _: GroupListing({})
    ClusterRequests.describe_acls = ClusterRequests.describe_quotas = ClusterRequests.describe_users = lambda _: []
    factory.FileStore = Client
    temporary_directories.open_runtime_directory = lambda: _hosts[kernel.task.process].runtime
    power_failure.read_boot_id = lambda: _hosts[kernel.task.process].boot_id
    Acceptor.open = _listen
    Acceptor.close = _stop_listening
    asyncio.create_subprocess_exec = _start_child
    # Locks have no effect here, so a command would remove the scratch directories of all others in a shared parent.
    wal_view.choose_scratch_parent = key_scan.choose_scratch_parent = lambda: Path(tempfile.mkdtemp())
    batch_decoder._THREADS = 2  # a run must not depend on the machine
    batch_decoder._pool = _once_per_process(batch_decoder._pool.__wrapped__)


def _fetch_group_offsets(client, groups):
    """Ask the simulated admin client, instead of a child process."""
    try:
        found = admin.AdminClient(client._properties).fetch_group_offsets(groups)
    except KafkaException as error:
        return dict.fromkeys(groups, error.args[0])
    return {group: [OffsetFetchEntry(*row, "", None) for row in rows] for group, rows in found.items()}


def _once_per_process(create):
    """Replace `functools.cache` for an object with threads, which end with the process that has started them."""
    create_for = cache(lambda _: create())
    return lambda: create_for(kernel.task.process)


def _listen(acceptor, host, port):
    loop = asyncio.get_running_loop()

    def accept(sock):
        process.resources.append(sock)
        loop.call_soon_threadsafe(acceptor._on_accept, sock, host, 1, acceptor._security)

    process = kernel.task.process
    process.accept = accept
    return host, port


def _stop_listening(_):
    def refuse(sock):
        sock.close()
        raise ConnectionRefusedError

    kernel.task.process.accept = refuse


@cache
def _main_code(package):
    name = f"{package}.__main__"
    return importlib.util.find_spec(name).loader.get_code(name)


async def _start_child(*command, pass_fds, **_):
    package, *arguments = command[command.index("-m") + 1 :]
    parent, (fd,) = kernel.task.process, pass_fds
    child = Process(f"{parent.name}/{package.rpartition('.')[2].replace('tiering', 'tierer')}", parent)
    inherited = os.dup(fd)
    arguments[arguments.index("--fd") + 1] = str(inherited)
    connection = socket.socket(fileno=os.dup(fd))

    def on_exit():
        with connection, suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        if child.exit_code == _EXIT_FATAL and not allows_fatal_exits:
            kernel.fail(f"{child.name} exited after an unexpected error")

    def main():
        sys.argv = [package, *arguments]
        exec(_main_code(package), {"__name__": "__main__"})

    child.on_exit.append(on_exit)
    kernel.spawn(main, child)
    return _ChildHandle(child)


class _ChildHandle:
    """What the daemon uses of `asyncio.subprocess.Process`."""

    pid = 0

    def __init__(self, process):
        self._process = process
        self.kill = process.kill

    @property
    def returncode(self):
        return self._process.exit_code

    async def wait(self):
        while self._process.is_alive:
            await asyncio.sleep(0.01)


_LISTENER = "--listen", "127.0.0.1:19092"
"""The checks also read through a mirror or a watch mode node."""


def list_nodes():
    """Return the hosts that have started a daemon."""
    return list(dict.fromkeys(_hosts.values()))


def _add_unit(word):
    """The scenarios keep their limits as numbers. A user has to write a short one with its unit."""
    path, _, value = word.partition("=")
    is_total = path.endswith(("retention.ms", "retention.bytes")) and "local." not in path and "delete." not in path
    return word + ("ms" if path.endswith("ms") else "B") if is_total and value.isdecimal() else word


def start(name, *words):
    """Start `tierd WORDS`. The part of *name* before a slash is the host."""
    kernel.count(f"tierd {words[0]}")
    process = Process(name)
    kernel.spawn(lambda: process.kill(int(run([_add_unit(str(word)) for word in words]))), process)
    return process


def command(name, *words, timeout_s=120, usage_errors=False):
    """Run `tierd WORDS` and return the ended process. It is killed after the timeout."""
    process = start(name, *words)
    process.wait(timeout_s)
    process.kill()
    if process.exit_code == 2 and not usage_errors:
        raise Violation(f"usage error in `tierd {' '.join(map(str, words))}`: {process.err}")
    return process


class Node:
    """A host with a data directory and a state directory, and at most one running daemon."""

    def __init__(self, name, root, bucket, settings):
        self.name = name
        self.bucket = bucket
        self.data, self.state = root / name / "data", root / name / "state"
        self.runtime = root / "run" / name
        self.keeps_runtime_files = False
        """Otherwise each start has an empty runtime directory, as in a new container."""
        self.boot_id = "0"
        self.further_data_dirs = []
        self.unmounted = {}
        """Where the files of a data directory are while its mount point is empty."""
        self.config_file = None
        self.is_down = False
        """Whether a supervisor must leave the daemon stopped."""
        self.settings = {
            "remote.request.timeout.ms": REQUEST_TIMEOUT_MS,
            "remote.retry.max.ms": 4_000,
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.num.partitions": 1,
            **common_settings,
            **settings,
        }
        self.daemon = None
        self.started_ms = 0
        self.kept_offsets_ms = 0
        """When it last took the bucket over with group offsets of its own, instead of those in the bucket."""
        self.last_output = ""
        """The standard output of the last command."""

    @property
    def data_dirs(self):
        return [self.data, *self.further_data_dirs]

    @property
    def location(self):
        config = () if self.config_file is None else ("-c", self.config_file)
        return [*config, *(word for path in self.data_dirs for word in ("--data", path)), "--state", self.state]

    @property
    def processes(self):
        return [] if self.daemon is None else [one for one in (self.daemon, *self.daemon.children) if one.is_alive]

    @property
    def is_running(self):
        return self.daemon is not None and self.daemon.is_alive

    @property
    def is_ready(self):
        return self.is_running and "tierd ready" in self.daemon.out

    def start(self, *flags):
        """Start the daemon, without waiting for it."""
        self.crash()
        self.started_ms = kernel.now_ms
        kernel.record(self.name, f"tierd serve {' '.join(map(str, flags))}")
        settings = [word for key, value in self.settings.items() for word in ("--set", f"{key}={value}")]
        where = *self.location, "--remote", self.bucket.url
        if not self.keeps_runtime_files:
            shutil.rmtree(self.runtime, ignore_errors=True)
        self.runtime.mkdir(parents=True, exist_ok=True)
        daemon = self.daemon = start(self.name, "serve", *where, *_LISTENER, *settings, *flags)
        _hosts[daemon] = self
        daemon.on_exit.append(lambda: kernel.record(self.name, f"exited with {daemon.exit_code} {daemon.err}".strip()))

    def wait_until_ready(self, timeout_s=120):
        """Return False if the daemon exits instead, or is still starting after the timeout."""
        deadline_ms = kernel.now_ms + 1000 * timeout_s
        while self.is_running and not self.is_ready and kernel.now_ms < deadline_ms:
            kernel.sleep(0.05)
        return self.is_ready

    def crash(self):
        for process in self.processes:
            process.kill()

    def reboot(self):
        self.crash()
        self.boot_id = str(int(self.boot_id) + 1)
        shutil.rmtree(self.runtime, ignore_errors=True)

    def stop(self):
        """Send SIGTERM, and kill the daemon if it has not exited after a minute."""
        if self.is_running and (terminate := self.daemon.signal_handlers.get(signal.SIGTERM)):
            kernel.record(self.name, "SIGTERM")
            with suppress(RuntimeError):  # its event loop has just been closed
                terminate()
            self.daemon.wait(60)
        self.crash()

    def freeze(self, duration_s):
        kernel.record(self.name, f"frozen for {duration_s:.1f} s")
        for process in self.processes:
            process.freeze()
            kernel.call_later(duration_s, process.thaw)

    def thaw(self):
        for process in self.processes:
            process.thaw()

    def command(self, *words, timeout_s=120):
        """Run a command with --json on this host. Return its exit code, and its document or None."""
        where = self.location
        if not self.state.exists():
            return None, None
        process = command(f"{self.name}/{words[0]}", *words, *where, "--json", timeout_s=timeout_s, usage_errors=True)
        if words[0] != "status":
            kernel.record(
                self.name, f"tierd {' '.join(map(str, words))}: exit {process.exit_code} {process.err[-300:]}"
            )
        self.last_output = process.out
        document = json.loads(process.out) if process.exit_code >= 0 and process.out else None
        return process.exit_code, None if isinstance(document, dict) and "error" in document else document

    def list_log_records(self, *fields):
        """Return what the processes of this host have logged with all of these fields."""
        logged = ((actor, record) for _, actor, record, kind in kernel.trace if kind == "log")
        own = (record for actor, record in logged if actor.partition("/")[0] == self.name)
        return [record for record in own if all(hasattr(record, field) for field in fields)]

    def connect(self):
        """Return a socket that is connected to the daemon's Kafka listener."""
        if not self.is_ready:
            raise ConnectionRefusedError(self.name)
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        try:
            self.daemon.accept(theirs)
        except RuntimeError as error:  # its event loop has just been closed
            raise ConnectionRefusedError(self.name) from error
        return ours
