"""`tierd erase`: makes a running daemon delete a topic's records from every place in which tierd keeps them."""

import os
import re
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import format_utc
from tierd.base.errors import Exit, UsageError
from tierd.base.text import counted, printable
from tierd.cli.common.control_client import DaemonExited, RequestFailed, send_request
from tierd.cli.common.options import READABLE_PATH, dry_run_option, json_option, location_options, yes_option
from tierd.cli.common.output import print_json, progress_bar
from tierd.cli.common.parameter_types import TimeType, parse_base64
from tierd.config.command_line import CommandLineOptions
from tierd.config.input_files import read_input_file
from tierd.config.load import load
from tierd.status.text import format_lock, size
from tierd.tiering.erase.plan import RemainderKind, TopicLiveness

_MAX_LINE_CHARS = 2_000
_MAX_KEYS = 100_000
_MAX_KEY_BYTES = 5 * 1024 * 1024
"""For all keys of one command, which are sent in one request."""


@click.command("erase", epilog="Example: tierd erase orders --before 30d --data data --dry-run")
@click.argument("topic")
@click.option(
    "--before",
    "before_ms",
    metavar="TIME",
    type=TimeType(),
    help="Erase only the leading segments whose records are all older: ISO 8601, epoch milliseconds, or an age (30d).",
)
@click.option("--key", "texts", metavar="KEY", multiple=True, help="Erase only the records with this key. Repeatable.")
@click.option("--key-base64", "encoded", metavar="BASE64", multiple=True, help="Like --key, for a binary key.")
@click.option(
    "--keys-file",
    "files",
    metavar="FILE",
    type=READABLE_PATH,
    multiple=True,
    help="Like --key, for each line of FILE. Write a binary key as base64:BASE64.",
)
@yes_option
@location_options
@dry_run_option
@json_option
def erase(
    options: CommandLineOptions,
    topic: str,
    *,
    before_ms: int | None,
    texts: tuple[str, ...],
    encoded: tuple[str, ...],
    files: tuple[Path, ...],
    yes: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Permanently delete the records of TOPIC now: local segments, cache, quarantine, pins, objects and old versions.

    A name covers the live topic and all deleted topics of that name; NAME.TOPIC_ID covers only that one. Both cover
    the records that a truncation in Kafka displaced. A live topic is kept and accepts new records. The command ends
    with a list of what remains where. If it is interrupted, the daemon completes the erasure.

    With keys, only their records are erased, up to the current end of each partition. All others keep their offsets.
    In watch mode, each partition's leader rewrites its segments, and Kafka's own files keep the records.

    Exits with 1 if data that should have been erased remains, and with 5 if the bucket is unavailable.
    """
    request = partial(send_request, load(options).control_socket, "erase", topic=topic, before_ms=before_ms)
    if texts or encoded or files:
        if before_ms is not None:
            raise UsageError("--before cannot be combined with keys")
        keys = [b64encode(key).decode() for key in _collect_keys(texts, encoded, files)]
        # A daemon of an earlier release would ignore the keys of an `erase` request, and erase the whole topic.
        request = partial(send_request, load(options).control_socket, "erase-keys", topic=topic, keys=keys)
    if not (yes or dry_run):
        if not sys.stdin.isatty():
            raise UsageError("erasing cannot be undone; confirm with --yes, or preview with --dry-run")
        _print_report(request(dry_run=True).result, to_stderr=True)
        prompt = f"This cannot be undone. Type {printable(topic, _MAX_LINE_CHARS)} to continue"
        if click.prompt(prompt, default="", show_default=False, err=True) != topic:
            click.echo("nothing was erased", err=True)
            return Exit.FAILED
    try:
        with progress_bar("erase") as update_progress:
            reply = request(dry_run=dry_run, on_progress=partial(_show_progress, update_progress))
    except DaemonExited as error:
        if dry_run:
            raise
        advice = "data may remain until the daemon is restarted. Restart it, and repeat the command"
        raise RequestFailed(f"{error}; {advice}", error.exit) from error
    if as_json:
        print_json(reply.result)
    else:
        _print_report(reply.result, to_stderr=False)
    return reply.exit


def _show_progress(update_bar: Callable[[Mapping[str, Any]], None], progress: Mapping[str, Any]) -> None:
    if count := progress.get("awaited_partitions"):
        why = "another node finds the request within remote.refresh.interval.ms"
        click.echo(f"note: waiting for {counted(count, 'partition')}; {why}", err=True)
    else:
        update_bar(progress)


def _collect_keys(texts: Sequence[str], encoded: Sequence[str], files: Sequence[Path]) -> list[bytes]:
    """Return the distinct keys. No message quotes one, because it may be logged."""
    if "" in texts:
        raise UsageError("--key is empty; to erase the records with an empty key, use --key-base64 ''")
    keys = [*map(os.fsencode, texts), *(_decode_key(text, "a value of --key-base64") for text in encoded)]
    keys += (key for file in files for key in _read_keys(file))
    keys = list(dict.fromkeys(keys))
    if not keys:
        raise UsageError("--keys-file has no keys")
    if len(keys) > _MAX_KEYS or sum(map(len, keys)) > _MAX_KEY_BYTES:
        raise UsageError(f"one command erases up to {_MAX_KEYS} keys with {size(_MAX_KEY_BYTES)} in all; split them")
    return keys


def _read_keys(file: Path) -> Iterator[bytes]:
    try:
        text = read_input_file(file, 2 * _MAX_KEY_BYTES).decode("utf-8-sig")
    except OSError as error:
        raise UsageError(f"cannot read the keys from {file}: {error.strerror}") from error
    except UnicodeDecodeError:
        raise UsageError(f"cannot read the keys from {file}: it is not UTF-8; save it as that") from None
    for number, line in enumerate(re.split(r"(?:\r\n?|\n)\ufeff?", text), 1):  # joined files have several BOMs
        where = f"line {number} of {file}"
        if line.startswith("base64:"):
            yield _decode_key(line.removeprefix("base64:").strip(), where)
        elif line != line.strip() or "\0" in line or line.startswith('"'):
            remedy = "remove that, or write the key as base64:BASE64 if it is a part of it"
            raise UsageError(f"{where} has a NUL, a quotation mark at its start, or whitespace at an end; {remedy}")
        elif line:
            yield line.encode()


def _decode_key(encoded: str, where: str) -> bytes:
    try:
        return parse_base64(encoded)
    except ValueError:
        raise UsageError(f"{where} is not base64") from None


def _print_report(result: Mapping[str, Any], *, to_stderr: bool) -> None:
    def echo(line: str) -> None:
        click.echo(printable(line, _MAX_LINE_CHARS), err=to_stderr)

    describe = _describe_keys if "keys" in result else _describe_offsets
    for line in (*_describe_topics(result), *describe(result)):
        echo(line)
    for row in result["remaining"]:
        label = "NOT ERASED" if row["failed"] else "remains"
        echo(f"{label}: {row['where']}: {row['detail']}{format_lock(row['until_ms'])}")


def _describe_offsets(result: Mapping[str, Any]) -> Iterator[str]:
    rows = [row for row in result["partitions"] if row["erased_to"] or row["segments"]]
    has_several_ids = len({row["topic_id"] for row in result["partitions"]}) > 1
    for row in rows:
        topic_id = f" (topic id {row['topic_id']})" if has_several_ids else ""
        where = f"{row['topic']}-{row['partition']}{topic_id}"
        yield (f"{where}: offsets below {row['erased_to']}: found {_format_sizes(row)}")
    totals = {name: sum(row[name] for row in rows) for name in ("segments", "bucket_bytes", "local_bytes")}
    label = "would be erased" if result["dry_run"] else "erased" if result["complete"] else "NOT completely erased"
    before = "" if result["before_ms"] is None else f" (before {format_utc(result['before_ms'])})"
    if result["dry_run"] or result["complete"]:
        in_wal = ", and the copies in the bucket's write-ahead log" if any(row.get("in_wal") for row in rows) else ""
        yield (f"{label}{before}: {_format_sizes(totals)}{in_wal}")
    else:
        yield (f"{label}{before}: found {_format_sizes(totals)}; {_format_outcome(result, totals['segments'])}")


def _describe_keys(result: Mapping[str, Any]) -> Iterator[str]:
    rows, keys = result["partitions"], counted(result["keys"], "key")
    if result["dry_run"]:
        yield f"would search {counted(len(rows), 'partition')} for {keys}, and erase the records that it finds"
        return
    has_several_ids = len({row["topic_id"] for row in rows}) > 1
    for row in (row for row in rows if row["bucket_records"] or row["local_records"]):
        topic_id = f" (topic id {row['topic_id']})" if has_several_ids else ""
        yield f"{row['topic']}-{row['partition']}{topic_id}: offsets below {row['erased_to']}: {_format_records(row)}"
    totals = {name: sum(row[name] for row in rows) for name in ("segments", "bucket_records", "local_records")}
    if result["complete"] and not totals["bucket_records"] + totals["local_records"]:
        yield f"no record was found for {keys}; unless that was erased before, check the spelling with `tierd cat`"
        if any(row["kind"] == RemainderKind.PIN for row in result["remaining"]):
            yield "only the archive was searched; records that are not archived yet will be left out of their uploads"
    else:
        yield f"{'erased' if result['complete'] else 'NOT completely erased'} {keys}: {_format_records(totals)}"


def _format_records(row: Mapping[str, int]) -> str:
    in_bucket = f"{counted(row['bucket_records'], 'record')} from {counted(row['segments'], 'segment')} in the bucket"
    return f"removed {in_bucket}, and {counted(row['local_records'], 'record')} from local disk"


def _describe_topics(result: Mapping[str, Any]) -> Iterator[str]:
    """Name each topic that the erasure covers, the live one first."""
    states = {row["topic_id"]: row["topic_state"] for row in result["partitions"]}
    names = {row["topic_id"]: row["topic"] for row in result["partitions"]}
    labels = {
        TopicLiveness.LIVE: "the LIVE topic",
        TopicLiveness.DELETED: "the deleted topic",
        TopicLiveness.DISPLACED: "the displaced records in",
    }
    for topic_id in sorted(states, key=lambda topic_id: states[topic_id] != TopicLiveness.LIVE):
        yield f"covers {labels.get(states[topic_id], 'the possibly LIVE topic')} {names[topic_id]}.{topic_id}"
    if result["dry_run"] and len(states) > 1:
        yield f"to erase only one of these {len(states)} topics, pass its name as shown above"


def _format_outcome(result: Mapping[str, Any], segments: int) -> str:
    """Count the erased segments only if refused deletes are the only failures, because only those have a count."""
    failures = [row for row in result["remaining"] if row["failed"]]
    if any(row["kind"] != RemainderKind.REFUSED for row in failures):
        return "see below for what remains"
    refused = sum(row["segments"] for row in failures)
    return f"erased {counted(max(0, segments - refused), 'segment')}, could not delete {refused}"


def _format_sizes(row: Mapping[str, int]) -> str:
    in_bucket = f"{counted(row['segments'], 'segment')} ({size(row['bucket_bytes'])}) in the bucket"
    return f"{in_bucket}, {size(row['local_bytes'])} on local disk"
