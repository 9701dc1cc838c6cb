"""`tierd export`: writes the selected records of archived topics to JSON Lines or Parquet files."""

import shlex
from base64 import b64encode
from collections import Counter
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
from rich.progress import Progress

from tierd.api import Archive
from tierd.base.clock import SystemClock, format_iso, format_utc
from tierd.base.errors import DiskFull, Exit, RemoteUnavailable, StartRefused, TierdError, UsageError, exit_code_for
from tierd.base.files import path_exists
from tierd.base.text import counted, printable
from tierd.cli.common.damage_advice import may_be_damage, print_damage_advice
from tierd.cli.common.decode_options import Decoding, decode_options
from tierd.cli.common.options import dry_run_option, json_option
from tierd.cli.common.output import plain_table, print_document, progress_bars
from tierd.cli.common.parameter_types import ChoiceType, GivenTime, PathOrBucketType, SizeType
from tierd.cli.common.read_notes import join_not_covered, print_message, print_not_covered, print_unverified, scan_keys
from tierd.cli.common.record_options import (
    TopicArguments,
    archive_options,
    encoding_option,
    selection_options,
    topic_arguments,
)
from tierd.cli.common.thaw_options import Thaw, thaw_options
from tierd.config.topic_settings import GIB
from tierd.config.urls import BucketLocation, parse_bucket_url
from tierd.query.archive_reader import match_topics
from tierd.query.export.directory_target import open_export_directory
from tierd.query.export.exporter import Exporter, plan_remaining, predict_missing
from tierd.query.export.file_encoders import FileContents, FileFormat, load_encoder
from tierd.query.export.record_formats import Encoding
from tierd.query.export.target import (
    DECODING_FLAGS,
    FLAG,
    PROGRESS,
    Commit,
    ExportJob,
    ExportTarget,
    Omission,
    required_version,
)
from tierd.query.records.events import Event, MissingRecords, RecordBlock
from tierd.query.records.not_covered import NotCovered, describe_earlier_doubts, has_failure
from tierd.query.records.reader import RecordReader, reassess_skipped
from tierd.query.records.selection import Selection
from tierd.query.schemas.decoder import RecordDecoder
from tierd.reader.catalog.catalog import ARCHIVE_ID
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.recovery.thaw.record_rehearsal import rehearse_read
from tierd.remote.errors import KeyMissing
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.views import ArchivedTopic
from tierd.status.text import size
from tierd.storage.format.file_names import is_topic
from tierd.storage.fs.posix_disk import PosixDisk


@dataclass(frozen=True, slots=True, kw_only=True)
class _ExportOptions:
    """The options that apply to each topic."""

    file_format: FileFormat
    by_date: bool
    selection: Selection
    encoding: Encoding
    text: bool
    decoding: Decoding | None
    file_bytes: int
    skip_missing: bool
    dry_run: bool

    def describe_contents(self, topic: str) -> FileContents:
        return FileContents(topic, self.encoding, is_text=self.text or self.decoding is not None)


@click.command(epilog="Example: tierd export orders -c tierd.toml --format parquet --to orders")
@topic_arguments
@click.option("--format", "file_format", type=ChoiceType(FileFormat), required=True,
              help="JSON Lines, or Parquet (needs pyarrow).")  # fmt: skip
@click.option("--to", metavar="TARGET", type=PathOrBucketType(), required=True,
              help="A directory, or an s3:// or az:// prefix: an empty one, or that of an earlier run.")  # fmt: skip
@click.option("--by-date", is_flag=True, help="Write a folder date=YYYY-MM-DD for each UTC date.")
@selection_options
@encoding_option
@click.option("--text", is_flag=True, help="In Parquet, write keys and values as strings instead of binary.")
@decode_options
@click.option("--file-size", "file_bytes", metavar="SIZE", type=SizeType(1), default="128MiB",
              help="Start a new file at about this size before compression. Default: 128MiB.")  # fmt: skip
@click.option("--skip-missing", is_flag=True, help="Continue a partition after offsets that cannot be read.")
@dry_run_option
@json_option
@thaw_options
@archive_options
def export(
    archive: Archive,
    /,
    *,
    topics: TopicArguments,
    to: Path | BucketLocation,
    as_json: bool,
    thaw: Thaw | None,
    **values: Any,
) -> int:
    """Write the records of TOPIC from the archive to files in TARGET.

    With several names, a pattern or --all, each topic is written to the folder TARGET/TOPIC.

    Repeat the command to resume after an interruption, or to add the records that were uploaded since. The exit code
    is 1 as long as TARGET lacks records that could not be read or that --where could not be evaluated for, if the
    result of --latest-per-key may be wrong, and if this run could not decode a record.
    """
    # Usage errors come first, so that they do not create the target.
    options = _ExportOptions(**values)
    load_encoder(options.file_format, options.describe_contents(""))
    _check_bucket_target(to, archive.reader.inventory.bucket.url, options.file_bytes)
    if options.file_format is FileFormat.PARQUET and options.encoding is not Encoding.UTF8:
        print_message("note", "--encoding has no effect on Parquet files; they have binary columns, or use --text")
    if thaw is not None:
        return thaw.run(archive.reader.inventory.bucket, partial(_rehearse, archive, topics, to, options))
    if topics.single is None:
        return _export_topics(archive, topics, to, options, as_json=as_json)
    with progress_bars() as bars:
        result = _export_topic(archive, topics.single, to, options, bars, topics.single)
    code = report_topic(result, as_json=as_json)
    if result.may_be_damaged:
        print_damage_advice(archive.settings)
    return code


def _rehearse(
    archive: Archive, topics: TopicArguments, to: Path | BucketLocation, options: _ExportOptions, needed: NeededObjects
) -> None:
    """Add what the export would read after its earlier runs."""
    if topics.single is not None:
        folders = {topics.single: to}
    else:
        folders = {topic.name: _choose_folder(to, topic) for topic in _match_topics(archive, topics, to)}
    new_decoder = options.decoding.load(archive.reader) if options.decoding and folders else None
    for name, folder in folders.items():
        decoder = new_decoder(name) if new_decoder else None
        with _open_target(folder, archive, _describe_job(archive, name, options), dry_run=True) as target:
            reader = plan_remaining(archive.reader, name, target, options.selection, decoder)
        rehearse_read(needed, reader, skip_missing=options.skip_missing)
        skipped = (item for item in target.committed.skipped if not item.is_accepted)
        needed.problems += (f"skipped by an earlier run into this target: {item}" for item in skipped)


def _match_topics(archive: Archive, topics: TopicArguments, to: Path | BucketLocation) -> list[ArchivedTopic]:
    found = match_topics(archive.reader, topics.wanted, topics.excluded, partial(print_message, "note"))
    if _has_export(to, archive):
        raise StartRefused(f"{to} has the export of one topic, which folders of others would mix with; choose another")
    archive.reader.expect_reads(found)
    return found


def _choose_folder(to: Path | BucketLocation, topic: ArchivedTopic) -> Path | BucketLocation:
    if not is_topic(topic.original_name):  # it becomes part of a path
        raise UsageError("its name is not valid; omit it with --exclude-topic")
    return to / topic.name if isinstance(to, Path) else replace(to, prefix=f"{to.prefix}{topic.name}/")


def _export_topics(
    archive: Archive, topics: TopicArguments, to: Path | BucketLocation, options: _ExportOptions, *, as_json: bool
) -> Exit:
    """Continue after the error of a topic, unless it would affect all. Either way, print the report."""
    found = _match_topics(archive, topics, to)
    url, code, is_damaged = archive.reader.inventory.bucket.url, Exit.DONE, False
    outcomes: dict[str, TopicResult | str | None] = dict.fromkeys(topic.name for topic in found)
    with progress_bars() as bars:
        for number, topic in enumerate(found, 1):
            name = topic.name
            try:
                folder = _choose_folder(to, topic)
                _check_bucket_target(folder, url, options.file_bytes)
                outcomes[name] = _export_topic(archive, name, folder, options, bars, f"{number}/{len(found)} {name}")
            except (TierdError, OSError) as error:
                outcomes[name] = str(error)
                is_damaged |= may_be_damage(error)
                if isinstance(error, DiskFull | RemoteUnavailable) and not isinstance(error, KeyMissing):
                    code = exit_code_for(error)
                    break
    reported = report_topics({"url": url, "directory": str(to), "dry_run": options.dry_run}, outcomes, as_json=as_json)
    if is_damaged or any(isinstance(item, TopicResult) and item.may_be_damaged for item in outcomes.values()):
        print_damage_advice(archive.settings)
    return code or reported


def _export_topic(
    archive: Archive, topic: str, to: Path | BucketLocation, options: _ExportOptions, bars: Progress, label: str
) -> TopicResult:
    selection, file_format, dry_run = options.selection, options.file_format, options.dry_run
    decoder = options.decoding.open(archive, topic) if options.decoding else None
    job = _describe_job(archive, topic, options)
    archive.reader.read(topic, Selection(partitions=selection.partitions, to_offset=0))  # checks the partitions
    with _open_target(to, archive, job, dry_run=dry_run) as target:
        reader = plan_remaining(archive.reader, topic, target, selection, decoder)
        for notice in (*_resume_notices(target, job), *reader.notices()):
            print_message("note", notice if label == topic else f"{topic}: {notice}")
        is_resumed, files_before = target.is_resumed, len(target.committed.files)
        blocking = [] if dry_run else _write_records(target, reader, decoder, options, bars, label)
    if decoder:
        decoder.finish()
    added, total = Commit(target.committed.files[files_before:]), target.committed
    missing = [(item, True) for item in reassess_skipped(reader, reader.plans, total.skipped)]
    if dry_run and reader.selection.limit != 0:
        missing += predict_missing(archive.reader, reader, skip_missing=options.skip_missing)
    else:
        missing += ((item, False) for item in {*total.blocking, *blocking})
    missing.sort(key=lambda pair: (pair[0].partition, pair[0].start))
    not_covered = reader.not_covered()
    if total.has_doubts and not reader.has_doubts:
        not_covered.append(describe_earlier_doubts(topic))
    unverified = reader.unverified()
    summary = {
        "url": archive.reader.inventory.bucket.url,
        "topic": topic,
        "topic_id": job.topic_id,
        "directory": str(to),
        "format": file_format,
        "dry_run": dry_run,
        "resumed": is_resumed,
        "since_ms": target.job.since_ms,
        "until_ms": target.job.until_ms,
        "source_bytes": 0 if reader.selection.limit == 0 else reader.total_bytes,
        **_count(added),
        "total": _count(total) | _list_omissions(total.counts),
        "complete": not (missing or total.counts[Omission.UNEVALUATED] or has_failure(not_covered, selection)),
        **_list_omissions(_count_omissions(reader, decoder)),
        "missing": [asdict(item) | {"skipped": is_skipped} for item, is_skipped in missing],
        "not_covered": list(map(asdict, not_covered)),
        "unverified": [item.row() for item in unverified],
    }
    return TopicResult(summary, not_covered, missing, unverified, selection)


def _write_records(
    target: ExportTarget,
    reader: RecordReader,
    decoder: RecordDecoder | None,
    options: _ExportOptions,
    bars: Progress,
    label: str,
) -> list[MissingRecords]:
    """Return the missing ranges that have stopped partitions."""
    if reader.selection.latest_per_key:
        scan_keys(reader, bars, label)
        target.job = replace(target.job, bounds=reader.bounds)
    contents = replace(
        options.describe_contents(target.job.topic),
        has_time=target.job.has_time,
        has_types=target.job.has_types,
        decode=decoder.decode if decoder else None,
    )
    exporter = Exporter(
        target,
        options.file_format,
        load_encoder(options.file_format, contents),
        SystemClock(),
        file_bytes=options.file_bytes,
        skip_missing=options.skip_missing,
        by_date=options.by_date,
        count_omissions=partial(_count_omissions, reader, decoder),
        has_doubts=lambda: reader.has_doubts,
        find_epochs=reader.find_epochs,
    )
    # A decoder is not thread-safe, and records that are split by date would be formatted twice.
    formats_ahead = options.file_format is FileFormat.JSONL and not decoder and not options.by_date
    formatter = contents.format_json_lines if formats_ahead else None
    _run(exporter, reader, reader.events(skip_missing=options.skip_missing, formatter=formatter), bars, label)
    return exporter.blocking


def _count_omissions(reader: RecordReader, decoder: RecordDecoder | None) -> Counter[str]:
    counts = Counter[str]({Omission.UNEVALUATED: reader.unevaluated})
    if decoder:
        counts[Omission.UNDECODABLE] = decoder.failures
        counts[Omission.WITHOUT_SCHEMA] = decoder.undecoded
    return counts


def _list_omissions(counts: Counter[str]) -> dict[str, int]:
    return {kind.value: counts[kind] for kind in Omission}


def _check_bucket_target(to: Path | BucketLocation, archive_url: str, file_bytes: int) -> None:
    """Inside the archive's prefix, its scans would list the export, and its lifecycle rules would apply."""
    if isinstance(to, Path):
        return
    source = parse_bucket_url(archive_url)
    if file_bytes > GIB:
        raise UsageError("--file-size is at most 1GiB for a bucket, because each file is sent in one request")
    if (to.scheme, to.bucket) == (source.scheme, source.bucket) and to.prefix.startswith(source.prefix):
        raise UsageError(f"--to {to} is inside the archive {archive_url}; export to a prefix outside it")


def _has_export(to: Path | BucketLocation, archive: Archive) -> bool:
    if isinstance(to, Path):
        return path_exists(to / PROGRESS)
    from tierd.query.export.bucket_target import has_export

    return has_export(to, archive.settings.remote)


def _open_target(
    to: Path | BucketLocation, archive: Archive, job: ExportJob, *, dry_run: bool
) -> AbstractContextManager[ExportTarget]:
    if isinstance(to, Path):
        return open_export_directory(PosixDisk(), to, job, dry_run=dry_run)
    from tierd.query.export.bucket_target import open_export_bucket

    return open_export_bucket(to, archive.settings.remote, job, dry_run=dry_run)


def _describe_job(archive: Archive, topic: str, given: _ExportOptions) -> ExportJob:
    selection, file_format, is_decoded = given.selection, given.file_format, given.decoding is not None
    is_text = file_format is FileFormat.PARQUET and given.text and not is_decoded
    flags = {"--by-date": given.by_date, "--text": is_text, "--latest-per-key": selection.latest_per_key}
    flags |= {name: given.decoding is not None and name in given.decoding.flags for name in DECODING_FLAGS}
    topic_id = archive.reader.topic(topic).topic_id
    headers = [shlex.quote(b"=".join(pair).decode(errors="backslashreplace")) for pair in selection.headers]
    as_of_ms = archive.settings.as_of_ms
    values = {
        "--as-of": None if as_of_ms is None else format_iso(as_of_ms),
        "--format": file_format,
        "--encoding": given.encoding if file_format is FileFormat.JSONL else None,
        "--partition": selection.partitions and ",".join(map(str, selection.partitions)),
        "--since": selection.since_ms,
        "--until": selection.until_ms,
        "--from-offset": selection.from_offset,
        "--to-offset": selection.to_offset,
        "--key-base64": None if selection.key is None else b64encode(selection.key).decode(),
        "--header": " --header ".join(headers) or None,
        "--grep": selection.grep,
        "--where": selection.where,
        "--limit": selection.limit,
        "--isolation": "read_committed" if selection.read_committed else "read_uncommitted",
        "--max-lateness": None if selection.max_lateness_ms is None else f"{selection.max_lateness_ms}ms",
        **{name: FLAG if is_set else None for name, is_set in flags.items()},
    }
    options = {name: _option_text(value) for name, value in values.items()}
    return ExportJob(
        version=required_version(options),
        archive_id=archive.reader.inventory.catalog.get(ARCHIVE_ID),
        topic=topic,
        topic_id=str(topic_id),
        options=options,
        since_ms=selection.since_ms,
        until_ms=selection.until_ms,
    )


def _option_text(value: object) -> str | None:
    return None if value is None else value.text if isinstance(value, GivenTime) else str(value)


def _resume_notices(target: ExportTarget, requested: ExportJob) -> Iterator[str]:
    stored = target.job
    if requested.options["--format"] == FileFormat.PARQUET and not stored.has_time:
        yield "an earlier release began this export, so its files do not have the column time"
    if requested.has_types and not stored.has_types:
        yield "an earlier release began this export, so its files do not have the schema ids and types"
    for name, first_ms, now_ms in (
        ("--since", stored.since_ms, requested.since_ms),
        ("--until", stored.until_ms, requested.until_ms),
    ):
        if first_ms is not None and first_ms != now_ms:
            yield f"{name} {stored.options[name]} means {format_utc(first_ms)}, as in the first run"


def _run(exporter: Exporter, reader: RecordReader, events: Generator[Event], bars: Progress, label: str) -> None:
    task = bars.add_task(label, total=reader.total_bytes, detail="")

    def track() -> Iterator[Event]:
        records = 0
        for event in events:
            yield event
            records += len(event.records) if isinstance(event, RecordBlock) else 0
            bars.update(task, completed=reader.done_bytes, detail=counted(records, "record"))

    try:
        exporter.run(track())
    except DiskFull as error:
        raise DiskFull(f"cannot write {error}, and repeat the command to resume") from error
    finally:
        events.close()
        bars.remove_task(task)


def _count(commit: Commit) -> dict[str, int]:
    return {"records": commit.records, "files": len(commit.files), "bytes": commit.size_bytes}


# --- Prints the result of `tierd export` as text or as JSON, for one topic and for several.
_NOT_STARTED = "not started"
_EARLIER_OMISSIONS = {
    Omission.UNDECODABLE: ("could not decode", "key or value", "keys or values"),
    Omission.WITHOUT_SCHEMA: ("found no schema for", "key or value", "keys or values"),
    Omission.UNEVALUATED: ("could not evaluate --where for", "record", "records"),
}


class TopicResult(NamedTuple):
    """The result of a topic whose export has run to its end."""

    summary: dict[str, Any]
    """Its JSON document."""
    not_covered: list[NotCovered]
    missing: list[tuple[MissingRecords, bool]]
    """Each range, and whether it was skipped permanently."""
    unverified: list[UnverifiedRange]
    selection: Selection

    @property
    def may_be_damaged(self) -> bool:
        return any(item.may_be_damage for item, _ in self.missing)


def report_topic(result: TopicResult, *, as_json: bool) -> Exit:
    print_document(result.summary, as_json, _print_summary)
    return _report_omissions([result])


def report_topics(run: Mapping[str, Any], outcomes: Mapping[str, TopicResult | str | None], *, as_json: bool) -> Exit:
    """Print the report of an export of several topics, and return the exit code.

    *run* has the first keys of the document. An outcome is a result, an error, or None if the run ended before.
    """
    results = [item for item in outcomes.values() if isinstance(item, TopicResult)]
    rows = [
        item.summary | {"error": None}
        if isinstance(item, TopicResult)
        else {"topic": name, "complete": False, "error": item or _NOT_STARTED}
        for name, item in outcomes.items()
    ]
    totals = {key: sum(item.summary[key] for item in results) for key in ("source_bytes", "records", "files", "bytes")}
    document = {**run, "complete": all(row["complete"] for row in rows), **totals, "topics": rows}
    print_document(document, as_json, _print_table)
    code = _report_omissions(results)
    for name, error in outcomes.items():
        if isinstance(error, str):
            print_message("tierd", f"cannot export {name}: {error}")
    return code if len(results) == len(outcomes) else Exit.FAILED


def _report_omissions(results: Collection[TopicResult]) -> Exit:
    notes = join_not_covered({result.summary["topic"]: result.not_covered for result in results})
    print_not_covered(notes, next((result.selection for result in results), None))
    print_unverified([item for result in results for item in result.unverified])
    _print_missing([item for result in results for item in result.missing])
    for result in results:
        _print_earlier_omissions(result.summary)
    has_failed = any(not result.summary["complete"] or result.summary["undecodable"] for result in results)
    return Exit.FAILED if has_failed else Exit.DONE


def _print_earlier_omissions(summary: Mapping[str, Any]) -> None:
    found = [
        f"{outcome} {counted(count, singular, plural)}"
        for kind, (outcome, singular, plural) in _EARLIER_OMISSIONS.items()
        if (count := summary["total"][kind] - summary[kind]) > 0
    ]
    if found:
        text = f"earlier runs of the export of {summary['topic']} {', and '.join(found)}; only a new target tries again"
        print_message("note", text)


def _print_table(document: Mapping[str, Any]) -> None:
    amounts = ["to read"] if document["dry_run"] else ["records", "files", "size"]
    rows = []
    for row in document["topics"]:
        if row["error"]:
            cells = [*("-" for _ in amounts), _NOT_STARTED if row["error"] == _NOT_STARTED else "failed"]
        else:
            cells = (
                [size(row["source_bytes"])] if row["dry_run"] else [row["records"], row["files"], size(row["bytes"])]
            )
            done = "ready" if row["dry_run"] else "complete"
            if row["total"][Omission.UNDECODABLE]:
                done = "not all decoded"
            cells.append(done if row["complete"] else "records missing")
        rows.append([printable(row["topic"]), *map(str, cells)])
    click.echo("\n".join(plain_table(["topic", *amounts, "result"], rows, range(1, len(amounts) + 1))))
    _print_total(document)


def _print_total(summary: Mapping[str, Any]) -> None:
    if summary["dry_run"]:
        click.echo(f"would read up to {size(summary['source_bytes'])} of segments into {summary['directory']}")
    else:
        click.echo(f"exported to {summary['directory']}: {_format_counts(summary)}")


def _print_summary(summary: Mapping[str, Any]) -> None:
    _print_total(summary)
    if summary["resumed"]:
        place = "bucket" if summary["directory"].startswith(("s3://", "az://")) else "directory"
        click.echo(f"total in the {place}: {_format_counts(summary['total'])}")
    if summary["missing"]:
        click.echo(f"incomplete: {counted(len(summary['missing']), 'offset range is', 'offset ranges are')} missing")
    elif not summary["complete"]:
        click.echo("incomplete: records may be missing or outdated")


def _format_counts(counts: Mapping[str, Any]) -> str:
    return f"{counted(counts['records'], 'record')}, {counted(counts['files'], 'file')}, {size(counts['bytes'])}"


def _print_missing(missing: list[tuple[MissingRecords, bool]]) -> None:
    for item, is_skipped in missing:
        print_message("skipped" if is_skipped else "tierd", item)
    if any(not (is_skipped or item.is_accepted) and item.stop is not None for item, is_skipped in missing):
        print_message(
            "note",
            "a partition ends at its first missing range; repeat the command when the range is readable, "
            "or add --skip-missing to leave it out permanently",
        )
