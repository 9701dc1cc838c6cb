"""`tierd cat`: prints the selected records of an archived topic."""

import io
import marshal
import os
import select
import sys
from collections.abc import Generator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from tierd.api import Archive
from tierd.base.errors import Exit, UsageError
from tierd.cli.common.damage_advice import print_damage_advice
from tierd.cli.common.decode_options import Decoding, decode_options
from tierd.cli.common.output import progress_bars
from tierd.cli.common.parameter_types import ChoiceType, IntegerType
from tierd.cli.common.read_notes import print_message, print_not_covered, print_unverified, scan_keys
from tierd.cli.common.record_options import archive_options, encoding_option, selection_options
from tierd.cli.common.thaw_options import Thaw, thaw_and_dry_run_options
from tierd.query.export.record_formats import Encoding, Template, format_json_lines, format_text_lines
from tierd.query.records.events import MissingRecords
from tierd.query.records.not_covered import has_failure
from tierd.query.records.reader import RecordReader
from tierd.query.records.selection import Selection
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.recovery.thaw.record_rehearsal import rehearse_read
from tierd.storage.format.record_columns import RecordColumns

if TYPE_CHECKING:
    from tierd.query.schemas.decoder import RecordDecoder


@click.command(epilog="Example: tierd cat orders --remote s3://my-bucket/ --last 10")
@click.argument("topic")
@selection_options
@click.option("--last", metavar="N", type=IntegerType(), help="Print only the newest N records, reading from the end.")
@click.option(
    "--order",
    type=ChoiceType(("partition", "time")),
    default="partition",
    help="time merges the partitions by timestamp. Default: partition.",
)
@click.option(
    "-f", "--format", "template", metavar="FORMAT", help="Print each record as kcat -f does, such as '%k\\t%s\\n'."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per record.")
@encoding_option
@decode_options
@thaw_and_dry_run_options
@archive_options
def cat(
    archive: Archive,
    topic: str,
    selection: Selection,
    last: int | None,
    order: str,
    template: str | None,
    as_json: bool,
    encoding: Encoding,
    decoding: Decoding | None,
    thaw: Thaw | None,
) -> int:
    """Print the records of TOPIC from the bucket, by default one partition after another.

    Each line has the partition, offset, time, key, value and headers, separated by tabs. Offsets that cannot be read
    are reported on stderr, and the exit code is then 1. So it is if --where cannot be evaluated for a record, or if the
    result of --latest-per-key may be wrong. Notes on stderr say what else the archive does not cover.
    """
    if last is not None and selection.limit is not None:
        raise UsageError("--last and --limit cannot be combined")
    parsed = None if template is None else _parse_template(template, as_json, encoding)
    if thaw is not None:
        rehearse = partial(_rehearse, archive, topic, selection, last, order, decoding)
        return thaw.run(archive.reader.inventory.bucket, rehearse)
    decoder = decoding.open(archive, topic) if decoding else None
    printer = RecordPrinter(topic, parsed, as_json, encoding, decoder, sys.stdout.isatty())
    reader = archive.reader.read(topic, selection, decoder=decoder, is_sequential=order == "partition")
    _search(reader, topic, last)
    for notice in reader.notices():
        print_message("note", notice)
    code, is_damaged = Exit.DONE, False
    with (
        suppress(BrokenPipeError),
        closing((_by_time if order == "time" else _by_partition)(reader, printer)) as output,
    ):
        for item in output:
            if isinstance(item, MissingRecords):
                code = Exit.FAILED
                is_damaged |= item.may_be_damage
                print_message("tierd", item)
            elif item:
                _write(item)
            elif _has_reader_exited():
                break
    notes = reader.not_covered()
    print_not_covered(notes, selection)
    if has_failure(notes, selection):
        code = Exit.FAILED
    print_unverified(reader.unverified())
    if is_damaged:
        print_damage_advice(archive.settings)
    return Exit.FAILED if decoder and decoder.finish() else code


def _search(reader: RecordReader, topic: str, last: int | None) -> None:
    """Perform the reads that precede the first record."""
    if reader.selection.latest_per_key:
        with progress_bars() as bars:
            scan_keys(reader, bars, topic)
    if last is not None:
        reader.keep_newest(last)


def _rehearse(
    archive: Archive,
    topic: str,
    selection: Selection,
    last: int | None,
    order: str,
    decoding: Decoding | None,
    needed: NeededObjects,
) -> None:
    decoder = decoding.open(archive, topic) if decoding else None
    rehearse_read(needed, archive.reader.read(topic, selection, decoder=decoder), last=last, by_time=order == "time")


def _parse_template(text: str, as_json: bool, encoding: Encoding) -> Template:
    if as_json or encoding is not Encoding.UTF8:
        raise UsageError(f"-f prints raw bytes, and cannot be combined with {'--json' if as_json else '--encoding'}")
    if not text or text.isalnum():
        raise UsageError(f"the format {text!r} has no token; use -f '%s\\n' for the values, or --json")
    return Template(text)


def _by_partition(reader: RecordReader, printer: RecordPrinter) -> Generator[bytes | MissingRecords]:
    formatter = printer.format
    with closing(reader.events(skip_missing=True, formatter=None if printer.decoder else formatter)) as events:
        for event in events:
            yield event if isinstance(event, MissingRecords) else event.format(formatter) if event.records else b""


def _by_time(reader: RecordReader, printer: RecordPrinter) -> Generator[bytes | MissingRecords]:
    """Yield the formatted records of all partitions, merged by time.

    With a limit, decoding follows the merge, so that a record which is not printed cannot fail the command.
    """
    is_deferred = printer.decoder is not None and reader.selection.limit is not None
    join = printer.format_rows if is_deferred else b"".join
    with closing(reader.merge_by_time(pack_rows if is_deferred else printer.format_each)) as items:
        for item in items:
            yield item if isinstance(item, MissingRecords) else join(item)


def _write(lines: bytes) -> None:
    rest = memoryview(lines)
    try:
        while rest:  # with PYTHONUNBUFFERED, a write may be partial
            rest = rest[sys.stdout.buffer.write(rest) :]
        sys.stdout.buffer.flush()
    except BrokenPipeError, KeyboardInterrupt:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail or block
        raise


def _has_reader_exited() -> bool:
    """Whether stdout is a pipe without a reader. A selective filter may not write again for a long time."""
    poll = select.poll()
    try:
        poll.register(sys.stdout, select.POLLERR)
    except OSError, ValueError:  # stdout has no file descriptor
        return False
    return bool(poll.poll(0))


# --- Formats records as the options of `tierd cat` ask.
@dataclass(frozen=True, slots=True)
class RecordPrinter:
    """A formatter of records for `tierd cat`. Thread-safe unless it has a decoder."""

    topic: str
    template: Template | None
    as_json: bool
    encoding: Encoding
    decoder: RecordDecoder | None
    for_terminal: bool

    def format(self, partition: int, records: RecordColumns) -> bytes:
        fields = self._decode(partition, records)
        if self.template is not None:
            return self.template.format(self.topic, partition, records, for_terminal=self.for_terminal, **fields)
        if self.as_json:
            return format_json_lines(
                self.topic, partition, records, self.encoding, for_terminal=self.for_terminal, **fields
            )
        return format_text_lines(partition, records, self.encoding, **fields)

    def format_each(self, partition: int, records: RecordColumns) -> list[bytes]:
        if self.template is None:
            return io.BytesIO(self.format(partition, records)).readlines()
        fields = self._decode(partition, records)
        return self.template.format_each(self.topic, partition, records, for_terminal=self.for_terminal, **fields)

    def format_rows(self, rows: list[bytes]) -> bytes:
        """Format results of `pack_rows`, which may be of several partitions."""
        output = []
        for partition, group in groupby(map(marshal.loads, rows), itemgetter(0)):
            _, *columns = map(list, zip(*group, strict=True))
            output.append(self.format(partition, RecordColumns(*columns)))
        return b"".join(output)

    def _decode(self, partition: int, records: RecordColumns) -> dict[str, Any]:
        if self.decoder is None:
            return {}
        keys, values = self.decoder.decode(partition, records)
        return {"keys": keys, "values": values}


def pack_rows(partition: int, records: RecordColumns) -> list[bytes]:
    """Serialize each record, to be formatted later."""
    return list(map(marshal.dumps, zip(repeat(partition), *records.columns)))
