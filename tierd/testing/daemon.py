"""A daemon in own mode with a temporary data directory and bucket."""

import json
import os
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Literal

from tierd.base.errors import TierdError, UsageError
from tierd.cli.common.control_client import send_request
from tierd.cli.common.server_process import ServerProcess, ServerStartFailed, environment_without, start_daemon
from tierd.config.state_files import CONTROL_SOCKET
from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.format.views import ClaimState
from tierd.status.problems import ProblemKind
from tierd.testing.s3_servers import DEFAULT_TIMEOUT_S, S3Bucket, check_bucket, run_minio, run_moto

_POLL_S = 0.05
_RESERVED_SETTINGS = ("mode", "data", "state", "remote.url")


class CommandFailed(TierdError):
    """A command did not succeed, or records could not be moved to the bucket."""


class Daemon:
    """A daemon started by `run_daemon`. Use it from one thread."""

    def __init__(
        self, directory: Path, bucket: S3Bucket | None, settings: Mapping[str, object], timeout_s: float
    ) -> None:
        """Use `run_daemon` instead."""
        self.bucket = bucket
        """None if the bucket is a directory."""
        self.remote_url = f"s3://{bucket.name}/{uuid.uuid4().hex}/" if bucket else f"file:{directory / 'bucket'}"
        self.config_file = directory / "tierd.toml"
        """The complete configuration, for `tierd -c` and `tierd.open_archive(config=...)`."""
        self.log_file = directory / "tierd.log"
        self.bootstrap_servers = ""
        """HOST:PORT for Kafka clients. It stays the same across restarts."""
        self._control_socket = directory / "state" / CONTROL_SOCKET
        self._timeout_s = timeout_s
        self._process: ServerProcess | None = None
        # Neither the settings nor the AWS account of the developer may apply.
        self._env = environment_without("TIERD_", "AWS_", "NOTIFY_SOCKET") | {"AWS_EC2_METADATA_DISABLED": "true"}
        defaults = {"data": "data", "state": "state", "remote.url": self.remote_url, "listener.address": "127.0.0.1:0"}
        self.config_file.touch(0o600)
        self.config_file.write_text(_format_config({**defaults, **_connection_settings(bucket), **settings}), "utf-8")

    def start(self) -> None:
        """Start the daemon again after `stop`, and wait until it has claimed the bucket. Raise ServerStartFailed."""
        if self._process is not None:
            raise UsageError("the daemon is already running")
        arguments = ["-c", str(self.config_file)]
        if self.bootstrap_servers:
            arguments += ["--listen", self.bootstrap_servers]
        self._process, self.bootstrap_servers = start_daemon(
            arguments, log=self.log_file, env=self._env, timeout_s=self._timeout_s
        )
        deadline_s = time.monotonic() + self._timeout_s
        while (status := self.status())["claim"] != ClaimState.HELD:
            if time.monotonic() > deadline_s:
                raise ServerStartFailed(self._process.describe_failure(f"cannot use the bucket ({status['trouble']})"))
            time.sleep(_POLL_S)
        if refused := [row["detail"] for row in status["problems"] if row["kind"] == ProblemKind.SETTING]:
            self.stop()  # a test must not run with other settings than it asked for
            raise ServerStartFailed("\n".join(["tierd refused a setting:", *refused]))

    def stop(self, *, kill: bool = False) -> None:
        """Shut the daemon down and keep its data. With *kill*, send SIGKILL to simulate a crash."""
        if self._process is not None:
            process, self._process = self._process, None
            process.stop(kill=kill)

    def status(self) -> dict[str, Any]:
        """Return the document of `tierd status --json`. The daemon must be running."""
        return dict(send_request(self._control_socket, "status").result)

    def run(self, *arguments: str | int | os.PathLike[str]) -> str:
        """Run a tierd command with this daemon's configuration, and return its stdout.

        For example, `run("topics", "create", "orders")`. Raise CommandFailed unless it exits with 0.
        """
        words = [str(argument) if isinstance(argument, int) else os.fspath(argument) for argument in arguments]
        command = f"`tierd {' '.join(words[:1])}`"
        try:
            result = subprocess.run(  # noqa: S603 (runs tierd)
                [sys.executable, "-m", "tierd", *words],
                env=self._env | {"TIERD_CONFIG": str(self.config_file)},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=self._timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise CommandFailed(f"{command} did not finish within {self._timeout_s:g} s") from None
        if result.returncode != 0:
            output = (result.stdout + result.stderr).rstrip()
            raise CommandFailed(f"{command} exited with {result.returncode}:\n{output}")
        return result.stdout

    def force_remote(self, *topics: str) -> None:
        """Upload all acknowledged records and delete their local files, so that consumers read them from the bucket.

        This acts on every topic. Raise CommandFailed if a record of *topics* (by default, of any topic but the
        internal ones) is still local, for example because its transaction is open or its topic is not tiered.
        """
        if not all(isinstance(topic, str) for topic in topics):
            raise UsageError('pass each topic as an argument of its own: force_remote("orders", "payments")')
        ends = {(row["topic"], row["partition"]): row["log_end"] for row in self.status()["partitions"]}
        known = {topic for topic, _ in ends}
        if unknown := sorted(set(topics) - known):
            raise CommandFailed(f"unknown topic {unknown[0]!r}; flush the producer before calling force_remote()")
        checked = set(topics) or known - set(LOCAL_ONLY_TOPICS)
        timeout_ms = int(self._timeout_s * 1000)
        replies = [
            send_request(self._control_socket, "copy", wait=True, roll=True, timeout_ms=timeout_ms),
            send_request(self._control_socket, "evict"),
        ]
        problems = [
            _describe_local_records(row)
            for row in self.status()["partitions"]
            if row["topic"] in checked and not _is_evicted(row, ends.get((row["topic"], row["partition"]), 0))
        ]
        failures = [reply.result for reply in replies if reply.result["outcome"] not in ("done", "pinned")]
        problems += [failure["detail"] or failure["outcome"] for failure in failures]
        if problems:
            raise CommandFailed("cannot move all records to the bucket:\n" + "\n".join(problems))


@contextmanager
def run_daemon(
    bucket: Literal["directory", "moto", "minio"] | S3Bucket = "directory",
    *,
    settings: Mapping[str, object] | None = None,
    directory: str | os.PathLike[str] | None = None,
    timeout_s: float = DEFAULT_TIMEOUT_S,
) -> Iterator[Daemon]:
    """Run a daemon on a free loopback port until the block ends. Raise ServerStartFailed or UsageError.

    "moto" and "minio" also start that server. Daemons may share an S3Bucket, because each uses a new prefix.
    *settings* are daemon settings and topic defaults. The files are kept in *directory*, which must be empty; by
    default they are deleted. *timeout_s* limits each start and each command.
    """
    servers = {"moto": run_moto, "minio": run_minio}
    if not isinstance(bucket, S3Bucket) and bucket not in ("directory", *servers):
        raise UsageError(f'bucket must be "directory", "moto", "minio" or an S3Bucket, got {bucket!r}')
    if reserved := [name for name in _RESERVED_SETTINGS if name in (settings or {})]:
        raise UsageError(f"run_daemon() sets {reserved[0]} itself; use its arguments `bucket` and `directory`")
    with ExitStack() as resources:
        if directory is None:
            directory = resources.enter_context(tempfile.TemporaryDirectory(prefix="tierd-test-"))
        path = Path(directory).absolute()
        path.mkdir(0o700, parents=True, exist_ok=True)
        if any(path.iterdir()):
            raise UsageError(f"{path} is not empty; pass a new directory")
        s3_bucket = None
        if isinstance(bucket, S3Bucket):
            check_bucket(s3_bucket := bucket)
        elif bucket in servers:
            s3_bucket = resources.enter_context(servers[bucket](timeout_s=timeout_s))
        daemon = Daemon(path, s3_bucket, settings or {}, timeout_s)
        resources.callback(daemon.stop)
        daemon.start()
        yield daemon


def _connection_settings(bucket: S3Bucket | None) -> dict[str, object]:
    if bucket is None:
        return {}
    return {
        "remote.s3.endpoint": bucket.endpoint,
        "remote.s3.region": bucket.region,
        "remote.s3.access.key.id": bucket.access_key_id,
        "remote.s3.secret.access.key": bucket.secret_access_key,
        "remote.s3.proxy": "none",
    }


def _format_config(settings: Mapping[str, object]) -> str:
    """Return the text of a tierd.toml. JSON's strings, numbers, booleans and arrays are also valid TOML."""
    daemon_lines, topic_lines = [], []
    for name, value in settings.items():
        if value is None or isinstance(value, Mapping):
            raise UsageError(f"setting {name} must be a string, number, boolean or list; use dotted names for tables")
        line = f"{json.dumps(name)} = {json.dumps(value, ensure_ascii=False, default=str)}"
        if name in BY_NAME:
            topic_lines.append(line)
        else:
            daemon_lines.append(line)
    return "\n".join([*daemon_lines, "", "[defaults]", *topic_lines, ""])


def _is_evicted(row: Mapping[str, Any], end: int | None) -> bool:
    """Whether a partition has no local record below *end*. The offsets of an offline partition are None."""
    return end is not None and row["local_start"] is not None and row["local_start"] >= end


def _describe_local_records(row: Mapping[str, Any]) -> str:
    reason = row["offline"] or (row["waiting"] or {}).get("detail") or "not evicted"
    return f"{row['topic']}-{row['partition']}: {reason}"
