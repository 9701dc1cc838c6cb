"""`tierd demo`: runs a daemon with a directory as its bucket, produces records, uploads them and reads them back."""

import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import Progress
from rich.table import Table

from tierd.base.errors import TierdError
from tierd.cli.common.control_client import send_request
from tierd.cli.common.options import READABLE_PATH, json_option
from tierd.cli.common.output import format_range, print_document, progress_bars, stderr_console
from tierd.cli.common.parameter_types import IntegerType
from tierd.cli.common.server_process import environment_without, start_daemon
from tierd.config.state_files import CONTROL_SOCKET
from tierd.config.topic_settings import MIB
from tierd.config.units import show_bytes
from tierd.status.text import size

TOPIC = "demo"
_TIMEOUT_S = 120
_POLL_S = 0.3


class DemoFailed(TierdError):
    """The segments were not uploaded and evicted in time."""


@dataclass(frozen=True, slots=True)
class _Daemon:
    address: str
    control: Path


@dataclass(frozen=True, slots=True)
class _Workload:
    """The amount of data, with a segment size small enough that every partition rolls several times."""

    records: int

    @property
    def segment_bytes(self) -> int:
        from tierd.cli.commands.demo_traffic import PARTITIONS, RECORD_BYTES

        return min(max(self.records * RECORD_BYTES // PARTITIONS // 8, MIB), 16 * MIB)

    @property
    def kept_local_bytes(self) -> int:
        return 2 * self.segment_bytes


@click.command("demo", epilog="Example: tierd demo --mib 64")
@click.option(
    "--mib", metavar="N", default=256, show_default=True, type=IntegerType(16, 1 << 20), help="Data to produce, in MiB."
)
@click.option(
    "--dir", "keep_dir", metavar="DIR", type=READABLE_PATH, help="Use this empty directory and keep its contents."
)
@json_option
def demo(mib: int, keep_dir: Path | None, as_json: bool) -> int:
    """Start tierd, produce with a Kafka client, wait until the segments are uploaded, and verify every record."""
    from tierd.cli.commands.demo_traffic import RECORD_BYTES

    workload = _Workload(mib * MIB // RECORD_BYTES)
    with _work_directory(keep_dir) as directory, _run_daemon(directory, workload) as daemon, progress_bars() as bars:
        report = _Demo(daemon, workload, bars).report()
    print_document(report, as_json, _print_report)
    return 0


@contextmanager
def _work_directory(keep_dir: Path | None) -> Iterator[Path]:
    if keep_dir is None:
        directory = Path(tempfile.mkdtemp(prefix="tierd-demo-"))
        try:
            yield directory
        finally:
            shutil.rmtree(directory)
        return
    keep_dir.mkdir(0o700, parents=True, exist_ok=True)
    if any(keep_dir.iterdir()):
        raise click.UsageError(f"{keep_dir} is not empty")
    yield keep_dir.resolve()


@contextmanager
def _run_daemon(directory: Path, workload: _Workload) -> Iterator[_Daemon]:
    from tierd.cli.commands.demo_traffic import PARTITIONS

    sets = {
        "num.partitions": str(PARTITIONS),
        "segment.bytes": str(workload.segment_bytes),
        "local.retention.bytes": str(workload.kept_local_bytes),
        "log.retention.check.interval.ms": "500ms",
    }
    _print_stderr(f"tierd serve, data in {directory / 'data'}, bucket {directory / 'bucket'}")
    _print_stderr(f"{PARTITIONS} partitions, {show_bytes(workload.segment_bytes)} segments, two of each kept locally")
    arguments = ["--data", str(directory / "data"), "--remote", f"file:{directory / 'bucket'}"]
    arguments += ["--listen", "127.0.0.1:0", *(f"--set={name}={value}" for name, value in sets.items())]
    process, address = start_daemon(
        arguments, log=directory / "tierd.log", env=environment_without("TIERD_"), timeout_s=_TIMEOUT_S
    )
    try:
        yield _Daemon(address, directory / "data.tierd" / CONTROL_SOCKET)
    finally:
        process.stop()


class _Demo:
    """The steps of the demo, with progress bars for the bytes produced, stored in each tier, and consumed."""

    def __init__(self, daemon: _Daemon, workload: _Workload, bars: Progress) -> None:
        from tierd.cli.commands.demo_traffic import RECORD_BYTES

        self._daemon = daemon
        self._workload = workload
        self._bars = bars
        self._total = workload.records * RECORD_BYTES
        self._polled_s = 0.0
        self._produced_bar = bars.add_task("produced", total=self._total, detail="")
        self._remote_bar = bars.add_task("in the bucket", total=self._total, detail="")
        self._local_bar = bars.add_task("on local disk", total=self._total, detail="")
        self._consumed_bar = bars.add_task("read back", total=self._total, detail="")

    def report(self) -> dict[str, Any]:
        from tierd.cli.commands.demo_traffic import consume, produce

        started_s = time.monotonic()
        produce(self._daemon.address, TOPIC, self._workload.records, self._on_produced)
        self._bars.update(self._produced_bar, completed=self._total)
        produced_s = time.monotonic()
        self._print(f"produced {size(self._total)}, {self._workload.records} records")
        control = self._daemon.control
        send_request(control, "copy", wait=True, roll=True, timeout_ms=None, on_progress=lambda _: self._poll_if_due())
        rows = self._wait_until_evicted()
        tiered_s = time.monotonic()
        self._print("all records are in the bucket; only the newest segments remain on local disk")
        starts = {row["partition"]: row["local_start"] for row in rows}
        read = consume(self._daemon.address, TOPIC, self._workload.records, starts, self._on_consumed)
        return {
            "records": self._workload.records,
            "bytes": self._total,
            "partitions": rows,
            "from_bucket": {"records": read.remote_records, "bytes": read.remote_bytes},
            "from_disk": {"records": read.local_records, "bytes": read.local_bytes},
            "seconds": {
                "produce": round(produced_s - started_s, 3),
                "read": round(time.monotonic() - tiered_s, 3),
            },
        }

    def _print(self, text: str) -> None:
        self._bars.console.print(text, highlight=False)  # printed above the progress bars

    def _on_produced(self, done_bytes: int) -> None:
        self._bars.update(self._produced_bar, completed=done_bytes)
        self._poll_if_due()

    def _on_consumed(self, done_bytes: int) -> None:
        self._bars.update(self._consumed_bar, completed=done_bytes)

    def _poll_if_due(self) -> None:
        if time.monotonic() - self._polled_s >= _POLL_S:
            self._poll_status()

    def _poll_status(self) -> list[dict[str, Any]]:
        partitions = send_request(self._daemon.control, "status").result["partitions"]
        rows = sorted((row for row in partitions if row["topic"] == TOPIC), key=lambda row: int(row["partition"]))
        self._bars.update(self._remote_bar, completed=sum(row["remote_bytes"] or 0 for row in rows))
        self._bars.update(self._local_bar, completed=sum(row["local_bytes"] for row in rows))
        self._polled_s = time.monotonic()
        return rows

    def _wait_until_evicted(self) -> list[dict[str, Any]]:
        """Wait until everything is uploaded and local retention is met. Raise DemoFailed after a timeout."""
        limit = self._workload.kept_local_bytes + self._workload.segment_bytes
        deadline_s = time.monotonic() + _TIMEOUT_S
        while True:
            rows = self._poll_status()
            pending = [row for row in rows if row["local_bytes"] > limit or row["copied_to"] != row["log_end"]]
            if rows and not pending:
                return rows
            if time.monotonic() > deadline_s:
                raise DemoFailed(f"not uploaded and evicted within {_TIMEOUT_S} s: {pending}")
            time.sleep(_POLL_S)


def _print_report(report: dict[str, Any]) -> None:
    table = Table(title="Location of the records when they were read", title_justify="left", box=None, pad_edge=False)
    for name in ("partition", "only in the bucket", "in both", "local", "remote"):
        table.add_column(name.upper(), justify="left" if name == "partition" else "right")
    for row in report["partitions"]:
        table.add_row(
            f"{row['topic']}-{row['partition']}",
            format_range(row["log_start"], row["local_start"]),
            format_range(row["local_start"], row["log_end"]),
            size(row["local_bytes"]),
            size(row["remote_bytes"]),
        )
    Console().print(table)
    bucket, disk = report["from_bucket"], report["from_disk"]
    click.echo(
        f"read back and verified {report['records']} records: {bucket['records']} ({size(bucket['bytes'])}) from the "
        f"bucket, {disk['records']} ({size(disk['bytes'])}) from local disk"
    )


def _print_stderr(text: str) -> None:
    stderr_console().print(text, highlight=False, soft_wrap=True)
