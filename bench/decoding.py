"""`python -m bench.decoding [ROW...]`: the CPU time of decoding and searching, relative to a plain `cat --json`.

The commands of one topic read a directory bucket in turns. A figure is the lowest time of a command, less that of a run
that reads no record.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from io import BytesIO
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import click
import fastavro

from bench.archive.results import Figure, TablePrinter
from bench.measure import BackgroundLoad, alternate, describe_machine
from bench.reading.topic import END_MS, make_headers, make_value
from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.schema_records import Registry, frame, record, upload_topic
from kit.harnesses.record_outputs import upload
from tierd.query.schemas.protobuf_compiler import compile_files
from tierd.query.schemas.protobuf_format import MessageTypes
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

_PLAIN = "plain"
_BATCH_RECORDS = 100
_DISTINCT_VALUES = 2000
_PARTITIONS = 4
_JSON_FACTOR = 8
"""JSON is searched much faster than records are decoded, so its topic has more of them."""
_ITEM = record("Item", sku="string", count="int", price="double")
_AVRO = record(
    "Order",
    coupon=["null", "string"],  # its zero byte makes each record look framed
    event_id="string",
    customer="long",
    state="string",
    city="string",
    gift="boolean",
    updated_ms={"type": "long", "logicalType": "timestamp-millis"},
    items={"type": "array", "items": _ITEM},
)
_PROTO = """syntax = "proto3"; message Order {
  string event_id = 1; int64 customer = 2; string state = 3; string city = 4; bool gift = 5; int64 updated_ms = 6;
  repeated Item items = 7; message Item { string sku = 1; int32 count = 2; double price = 3; }
}"""
_JSON_SCHEMA = {"properties": {"updated_ms": {"title": "org.apache.kafka.connect.data.Timestamp"}}}
ROWS: Mapping[str, tuple[str, ...]] = {
    "avro": ("avro", "--decode"),
    "avro-file": ("bare-avro", "--value-schema", "order.avsc"),
    "avro-file-framed": ("avro", "--value-schema", "order.avsc"),
    "protobuf": ("protobuf", "--decode"),
    "protobuf-file": ("bare-protobuf", "--value-schema", "order.proto"),
    "json-schema": ("json-schema", "--connect-types"),
    "where-decoded": ("avro", "--decode", "--where", "value.state == 'refunded'"),
    "where-text": ("json", "--where", "value.state == 'refunded'"),
    "where-number": ("json", "--where", "value.items[?price > `190.5`]"),
    "where-decimal": ("json", "--where", "to_number(value.total) > `900.5`"),
    "where-time": ("json", "--where", "value.updated >= '2024-12-30T12:00:00.000Z'"),
    "latest": ("json", "--latest-per-key"),
}
"""The arguments of `tierd cat --json`."""


class _Run(NamedTuple):
    cpu_s: float
    launch_cpu_s: float
    printed_records: int


@click.command(context_settings={"show_default": True}, epilog=f"Rows: {', '.join(ROWS)}.")
@click.argument("rows", metavar="[ROW]...", nargs=-1, type=click.Choice(list(ROWS)))
@click.option("--records", default=80_000, type=click.IntRange(_PARTITIONS * _BATCH_RECORDS))
@click.option("--runs", default=5, type=click.IntRange(1))
def main(rows: Sequence[str], records: int, runs: int) -> None:
    """Run the given rows, or all of them."""
    click.echo(describe_machine())
    background, printer = BackgroundLoad(), TablePrinter()
    selected = {row: ROWS[row] for row in rows or ROWS}
    with tempfile.TemporaryDirectory(prefix="tierd-bench-") as name:
        for topic, count in _write_archive(Path(name), records, [words[0] for words in selected.values()]).items():
            commands = {row: words for row, words in selected.items() if words[0] == topic}
            for figure in _measure_topic(Path(name), topic, count, commands, runs):
                click.echo(printer.format(figure))
    click.echo(f"\nOther processes used {background.percent():.0f}% of the CPU.")


def _measure_topic(
    directory: Path, topic: str, records: int, commands: Mapping[str, Sequence[str]], runs: int
) -> Iterator[Figure]:
    def run(words: Sequence[str]) -> _Run:
        launch_cpu_s, _ = _run_cat([*words, "--limit", "0"], directory)
        cpu_s, printed_records = _run_cat(words, directory)
        return _Run(cpu_s, launch_cpu_s, printed_records)

    measured = alternate({row: partial(run, words) for row, words in {_PLAIN: [topic], **commands}.items()}, runs)
    record_us = {
        row: 1e6 * (min(run.cpu_s for run in found) - min(run.launch_cpu_s for run in found)) / records
        for row, found in measured.items()
    }
    for row in commands:
        details = (
            f"{record_us[row] / record_us[_PLAIN]:.2f} times the {record_us[_PLAIN]:.1f} µs of a plain `cat --json`; "
            f"prints {measured[row][-1].printed_records:,} records"
        )
        case = f"{records:,} records"
        yield Figure(row=row, case=case, measure="CPU µs per record", value=record_us[row], details=details)


def _run_cat(words: Sequence[str], directory: Path) -> tuple[float, int]:
    """Return the CPU time, and the number of printed records."""
    command = [sys.executable, "-m", "tierd", "cat", "--json", f"--remote=file:{directory / 'bucket'}", *words]
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # A file for the output would add the page cache's work to the measurement.
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as cat:
        lines = sum(1 for _ in cat.stdout)
        errors = cat.stderr.read().decode()
    if cat.returncode:
        raise click.ClickException(f"`tierd cat {' '.join(words)}` failed: {errors}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, lines


def _write_archive(directory: Path, records: int, topics: Sequence[str]) -> dict[str, int]:
    """Write the bucket and the schema files, and return the number of records in each topic."""
    (directory / "order.avsc").write_text(json.dumps(_AVRO))
    (directory / "order.proto").write_text(_PROTO)
    registry = Registry()
    avro_id = registry.register("avro-value", _AVRO)
    protobuf_id = registry.register("protobuf-value", _PROTO, "PROTOBUF")
    json_id = registry.register("json-schema-value", _JSON_SCHEMA, "JSON")
    upload_topic(directory / "bucket", "_schemas", registry.records, time_ms=0)
    order_class = type(MessageTypes(compile_files(_PROTO, ())).parse("Order", b""))
    encoders: Mapping[str, Callable[[Any], bytes]] = {
        "avro": lambda event: frame(avro_id, _encode_avro(event)),
        "bare-avro": _encode_avro,
        "protobuf": lambda event: frame(protobuf_id, b"\0" + order_class(**event).SerializeToString()),
        "bare-protobuf": lambda event: order_class(**event).SerializeToString(),
        "json-schema": lambda event: frame(json_id, json.dumps(event, separators=(",", ":")).encode()),
        "json": _encode_json,
    }
    random = Random(1)
    events = [json.loads(make_value(random, 300)) for _ in range(_DISTINCT_VALUES)]
    counts = {topic: records * (_JSON_FACTOR if topic == "json" else 1) for topic in topics}
    for topic, count in counts.items():
        values = list(map(encoders[topic], events))
        first = PartitionBuilder(topic)
        for partition in range(_PARTITIONS):
            log = PartitionBuilder(topic, partition, first.topic_id)
            log.batches += _encode_batches(random, values, count // _PARTITIONS)
            upload(directory / "bucket", log, (0, log.end))
    return counts


def _encode_batches(random: Random, values: Sequence[bytes], count: int) -> Iterator[bytes]:
    for base in range(0, count, _BATCH_RECORDS):
        offsets = range(base, min(base + _BATCH_RECORDS, count))
        keys = (b"order-%016x" % random.getrandbits(64) for _ in offsets)
        rows = zip(offsets, keys, random.choices(values, k=len(offsets)), strict=True)
        batch = [Record(offset, END_MS, key, value, make_headers(random)) for offset, key, value in rows]
        yield encode_batch(batch, leader_epoch=EPOCH)


def _encode_avro(event: dict[str, Any]) -> bytes:
    stream = BytesIO()
    fastavro.schemaless_writer(stream, _AVRO, event | {"coupon": None})
    return stream.getvalue()


def _encode_json(event: dict[str, Any]) -> bytes:
    updated = datetime.fromtimestamp(event["updated_ms"] / 1000, UTC).isoformat(timespec="milliseconds")
    total = sum(item["count"] * item["price"] for item in event["items"])
    added = {"updated": updated.replace("+00:00", "Z"), "total": f"{total:.2f}"}
    return json.dumps(event | added, separators=(",", ":"), ensure_ascii=False).encode()


if __name__ == "__main__":
    main()
