"""Reads the committed offsets of consumer groups through a child process, which runs this module.

librdkafka's admin client crashes or fails an assertion if OffsetFetch returns NOT_COORDINATOR or
COORDINATOR_NOT_AVAILABLE, as it does after a group's coordinator has moved. That must not end the caller, which may be
uploading segments. The process is needed until https://github.com/confluentinc/librdkafka/issues/5040 is fixed.

The processes exchange JSON lines over a socket: first the client properties, then requests and responses.
`tierd.ipc` is not used because it requires an event loop, which the callers do not have.
"""

import ctypes
import json
import logging
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition

from tierd.base.errors import UsageError
from tierd.kafka_client.admin import KafkaAdmin

log = logging.getLogger(__name__)

_COMMAND = (sys.executable, "-P", "-m", "tierd.kafka_client.group_offset_client")
_PR_SET_DUMPABLE = 4
_CRASH_STATUSES = (-signal.SIGSEGV, -signal.SIGABRT)
_STARTUP_S = 30.0
"""How much longer than the request timeout a response may take."""

Partitions = Sequence[tuple[str, int]] | None
"""Topic names and partition numbers, or None for all partitions with a committed offset."""


class OffsetFetchEntry(NamedTuple):
    topic: str
    partition: int
    offset: int
    leader_epoch: int | None
    metadata: str | None
    """From librdkafka, it may end in stray bytes. `ClusterRequests.fetch_offsets` reads it exactly."""
    error: KafkaError | None


GroupResult = list[OffsetFetchEntry] | KafkaError


class GroupOffsetClient:
    """Starts its process on first use and after a crash. All calls block. Use it from one thread at a time."""

    def __init__(self, properties: Mapping[str, str], timeout_s: float) -> None:
        """*properties* are those of a KafkaAdmin, and must be valid."""
        self._properties = dict(properties)
        self._timeout_s = timeout_s
        self._child: _Child | None = None

    def fetch(self, groups: Collection[str], partitions: Partitions = None) -> dict[str, GroupResult]:
        """Return each group's offsets or error. After a crash the groups are read one by one, so that one without a
        coordinator does not hide the others. That ends at the first client-side error, such as a timeout."""
        if (together := self._request(groups, partitions)) is not None:
            return together
        log.info(
            "the offset reader process crashed, probably after a coordinator change; reading each group separately"
        )
        found: dict[str, GroupResult] = {}
        for group in groups:
            alone = self._request([group], partitions)
            result = found[group] = KafkaError(KafkaError.NOT_COORDINATOR) if alone is None else alone[group]
            if isinstance(result, KafkaError) and result.code() < 0:
                return dict.fromkeys(groups, result) | found
        return found

    def close(self) -> None:
        """Stop the process. The next request starts a new one, with new connections."""
        if self._child is not None:
            self._child.stop()
            self._child = None

    def _request(self, groups: Collection[str], partitions: Partitions) -> dict[str, GroupResult] | None:
        """Return None if librdkafka has crashed."""
        try:
            if self._child is None:
                self._child = _Child(self._timeout_s + _STARTUP_S)
                self._child.send([self._properties, self._timeout_s])
            response = self._child.call([list(groups), partitions])
            if response is not None:
                return {group: _decode(result) for group, result in response.items()}
            status = self._child.process.wait(_STARTUP_S)
            reason = None if status in _CRASH_STATUSES else f"exit status {status}"
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
        self.close()
        if reason is None:
            return None
        return dict.fromkeys(groups, KafkaError(KafkaError._FAIL, f"the offset reader process failed: {reason}"))


class _Child:
    """A child process. It is killed by `stop` or when this object is collected, and exits if its parent dies."""

    def __init__(self, timeout_s: float) -> None:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.settimeout(timeout_s)
            self.process = subprocess.Popen(_COMMAND, stdin=theirs.fileno(), stdout=subprocess.DEVNULL)  # noqa: S603
            self._stream = ours.makefile("rwb")  # keeps the socket open
        self.stop = weakref.finalize(self, _stop, self.process, self._stream)

    def send(self, message: object) -> None:
        self._stream.write(_encode_line(message))
        self._stream.flush()

    def call(self, request: object) -> Any:
        """Return the response, or None if the process has exited. Raises OSError, also for a timeout."""
        try:
            self.send(request)
            line = self._stream.readline()
        except ConnectionError:
            return None
        return json.loads(line) if line.endswith(b"\n") else None


def _stop(process: subprocess.Popen[bytes], stream: Any) -> None:
    process.kill()
    process.wait()
    with suppress(OSError):  # an unsent request
        stream.close()


def _encode_line(message: object) -> bytes:
    return json.dumps(message, default=lambda error: [error.code(), error.str()]).encode() + b"\n"


def _decode(result: Mapping[str, Any]) -> GroupResult:
    if "error" in result:
        return KafkaError(*result["error"])
    return [OffsetFetchEntry._make([*fields, error and KafkaError(*error)]) for *fields, error in result["offsets"]]


def _read_offsets(admin: KafkaAdmin, groups: list[str], partitions: Partitions) -> dict[str, Any]:
    try:
        client = admin.open()
    except KafkaException as error:
        return {group: {"error": error.args[0]} for group in groups}
    except UsageError as error:  # this process has started during a renewal of the certificates
        return {group: {"error": KafkaError(KafkaError._SSL, str(error))} for group in groups}
    admin.poll()  # empties the queue of connection errors
    wanted = None if partitions is None else [TopicPartition(*name) for name in partitions]
    futures: dict[str, Any] = {}
    for group in groups:  # librdkafka accepts one group per call
        request = [ConsumerGroupTopicPartitions(group, wanted)]
        futures |= client.list_consumer_group_offsets(request, request_timeout=admin.timeout_s)
    found: dict[str, Any] = {}
    for group, future in futures.items():
        try:
            entries = future.result().topic_partitions or ()
        except KafkaException as error:
            found[group] = {"error": error.args[0]}
        else:
            found[group] = {"offsets": [_to_group_offset(entry) for entry in entries]}
    return found


def _to_group_offset(entry: Any) -> OffsetFetchEntry:
    try:
        metadata = entry.metadata
    except UnicodeDecodeError as error:
        metadata = error.object[: error.start].decode()
    return OffsetFetchEntry(entry.topic, entry.partition, entry.offset, entry.leader_epoch, metadata, entry.error)


def _discard_native_output() -> None:
    """Keep librdkafka's assertions out of the log, because the parent repeats the request. Tracebacks still appear."""
    native_stderr = sys.stderr.fileno()
    sys.stderr = os.fdopen(os.dup(native_stderr), "w")
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), native_stderr)


def _exit_with_parent() -> None:
    """Exit once the parent's socket is closed. librdkafka can block forever in a request, or when it is destroyed."""
    hangup = select.poll()
    hangup.register(sys.stdin.fileno(), select.POLLRDHUP)
    hangup.poll()
    os._exit(0)


def _serve() -> None:
    # A core dump would contain the Kafka credentials. RLIMIT_CORE does not apply to one that is piped to a program.
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, ctypes.c_ulong(0))
    _discard_native_output()
    logging.disable()  # the parent logs the same warnings about certificates, in the configured format
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # the parent handles them
        signal.signal(number, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    with socket.socket(fileno=0) as parent, suppress(ConnectionError), parent.makefile("rb") as lines:
        messages = (json.loads(line) for line in lines if line.endswith(b"\n"))
        if (first := next(messages, None)) is not None:
            admin = KafkaAdmin(first[0], first[1], "invalid client properties")
            for request in messages:
                parent.sendall(_encode_line(_read_offsets(admin, *request)))


if __name__ == "__main__":
    _serve()
