"""`tierd export-metadata`: writes the remote log metadata topic that Kafka needs to read from a bucket."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from secrets import token_bytes
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, StartRefused
from tierd.base.files import Disk, is_directory, match_paths
from tierd.base.ids import ID_BYTES, TopicPartition, Uuid
from tierd.base.text import counted
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.file_ownership import act_as_owner, input_paths
from tierd.cli.common.options import (
    READABLE_PATH,
    config_option,
    dry_run_option,
    json_option,
    pass_options,
    remote_option,
    require_bucket_url,
    set_option,
    topic_option,
)
from tierd.cli.common.output import format_offsets, print_json, progress_bar
from tierd.cli.common.parameter_types import IntegerType
from tierd.cli.common.read_notes import print_message
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, name_partitions, summarize_not_covered
from tierd.reader.wal.plan import plan_conversion
from tierd.reader.wal.tail import has_wal
from tierd.recovery.handover import (
    PARTITIONS,
    TOPIC,
    DeletedPartition,
    ExportedPartition,
    ExportPlan,
    SkippedSegment,
    encode_batches,
    encode_values,
    metadata_partition,
    plan_export,
)
from tierd.recovery.restore.coordinator_logs import make_partition
from tierd.recovery.restore.partition_directory import staging_path
from tierd.remote.stores.factory import Bucket
from tierd.status.text import size
from tierd.storage.fs.directory_lock import DirectoryLock
from tierd.storage.fs.posix_disk import PosixDisk, make_directory


def _parse_topic_id(_context: click.Context, _option: click.Parameter, text: str | None) -> Uuid | None:
    try:
        return None if text is None else Uuid.parse(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command("export-metadata", epilog="Example: tierd export-metadata --remote s3://my-bucket/logs/ --to kafka-logs")
@remote_option
@click.option("--to", metavar="DIR", type=READABLE_PATH, required=True, help="Log directory of a stopped Kafka broker.")
@topic_option
@click.option("--partitions", metavar="N", type=IntegerType(1, 10_000), default=PARTITIONS, show_default=True,
              help=f"Number of partitions of {TOPIC}.")  # fmt: skip
@click.option("--topic-id", metavar="ID", callback=_parse_topic_id, help="Its topic id, if it exists. Default: new.")
@click.option(
    "--node-id",
    "broker_id",
    metavar="N",
    type=IntegerType(0, 2**31 - 1),
    default=0,
    help="Broker id in deletion records.",
)
@config_option
@set_option
@dry_run_option
@json_option
@pass_options
def export_metadata(
    options: CommandLineOptions,
    to: Path,
    topics: tuple[str, ...],
    partitions: int,
    topic_id: Uuid | None,
    broker_id: int,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Write the __remote_log_metadata partitions that let Kafka and Aiven's plugin use a bucket as remote storage.

    Each segment gets the records that Kafka would have written, in the partition where Kafka expects them. Segments
    below the log start offset are marked as being deleted, and deleted topics as deleted. Stop the writer of the bucket
    first. The export makes one GET request per segment.

    Exits with 1 if records are left out: those of a segment whose manifest cannot be read, or of the write-ahead log.
    """
    settings = load(replace(options, data=(to,), is_standalone=True))
    url, target = require_bucket_url(settings), settings.data_dirs[0]
    _check_topic_absent(target)
    act_as_owner([target], read=input_paths(settings))
    with scan_bucket(settings, url) as inventory:
        export = plan_export(inventory, topics)
        notes = _find_wal_records(inventory.bucket, export)
        for line in summarize_not_covered(notes):
            print_message("tierd", line)
        document = _document(inventory.bucket, export, partitions, dry_run=dry_run)
        document["not_covered"] = list(map(asdict, notes))
        unreadable: Sequence[SkippedSegment] = ()
        if not dry_run:
            topic_id = topic_id or Uuid(token_bytes(ID_BYTES))
            unreadable = _write_partitions(inventory.bucket, export, target, topic_id, partitions, broker_id)
            document |= {"topic_id": str(topic_id)}
    if as_json:
        print_json(document | {"unreadable": [{"key": row.key, "reason": row.reason} for row in unreadable]})
    else:
        _print_report(export, unreadable, target, partitions, dry_run=dry_run)
        click.echo(f"configure the plugin with rsm.config.key.prefix={document['key_prefix']}")
    return Exit.FAILED if unreadable or notes else Exit.DONE


def _find_wal_records(bucket: Bucket, export: ExportPlan) -> list[NotCovered]:
    """Name the records that only the write-ahead log has. Kafka cannot read them, and would reuse their offsets."""
    names = {partition.part.topic_id: partition.topic for partition in export.partitions}
    plan = plan_conversion(bucket, lambda _, part: part.topic_id in names) if has_wal(bucket) else None
    numbers: dict[str, list[int]] = {}
    for part in sorted(part for part, item in plan.partitions.items() if item.added) if plan else ():
        numbers.setdefault(names[part.topic_id], []).append(part.partition)
    return [
        NotCovered(
            kind=NotCoveredKind.ARCHIVE_END,
            topic=topic,
            partitions=tuple(logged),
            message=f"the newest records of {name_partitions(topic, logged)} are left out, because they are in no "
            "segment yet; run `tierd copy --wait --roll` before you stop the bucket's writer, and export again",
        )
        for topic, logged in numbers.items()
    ]


def _check_topic_absent(target: Path) -> None:
    """Raise StartRefused if *target* already has `__remote_log_metadata` partitions: two logs cannot be merged."""
    existing = sorted(path.name for path in match_paths(target, f"{TOPIC}-*") if not path.name.endswith("-delete"))
    if existing:
        raise StartRefused(f"{target} already contains {existing[0]}: move the directories of {TOPIC} away first")


def _write_partitions(
    bucket: Bucket, export: ExportPlan, target: Path, topic_id: Uuid, partitions: int, node_id: int
) -> Sequence[SkippedSegment]:
    """Write the partitions. Raise RemoteUnavailable (before any write), StartRefused, DiskFull or OSError."""
    disk, now_ms = PosixDisk(), SystemClock().now_ms()
    make_directory(disk, target)
    lock = DirectoryLock(target)
    try:
        with progress_bar("export-metadata") as update_progress:
            encoded = encode_values(
                bucket,
                export,
                partitions=partitions,
                node_id=node_id,
                now_ms=now_ms,
                progress=lambda done: update_progress(_progress(export, done)),
            )
        for number in range(partitions):
            name = TopicPartition(TOPIC, number)
            _remove_leftovers(disk, staging_path(target, name, topic_id))
            make_partition(disk, target, name, topic_id, encode_batches(encoded.values.get(number, []), now_ms))
        return encoded.unreadable
    finally:
        lock.release()


def _remove_leftovers(disk: Disk, directory: Path) -> None:
    """Remove the temporary directory of an interrupted run."""
    if is_directory(directory):
        for path in sorted(directory.iterdir()):
            disk.unlink(path)
        disk.rmdir(directory)


def _progress(export: ExportPlan, done: int) -> Mapping[str, Any]:
    total = export.segments
    return {"segments_done": done, "segments": total, "bytes_done": done, "bytes": total, "detail": "read"}


def _document(bucket: Bucket, export: ExportPlan, partitions: int, *, dry_run: bool) -> dict[str, Any]:
    """Return the --json document. End offsets are exclusive."""
    return {
        "url": bucket.url,
        "key_prefix": bucket.keys.prefix,
        "dry_run": dry_run,
        "segments": export.segments,
        "records": export.records,
        "requests": export.segments,
        "partitions": [_partition_row(partition, partitions) for partition in export.partitions],
        "deleted": [_deleted_row(partition, partitions) for partition in export.deleted],
    }


def _partition_row(exported: ExportedPartition, partitions: int) -> dict[str, Any]:
    return {
        "topic": exported.topic,
        "topic_id": str(exported.part.topic_id),
        "partition": exported.part.partition,
        "metadata_partition": metadata_partition(exported.part, partitions),
        "log_start": exported.log_start,
        "log_end": exported.log_end,
        "segments": exported.segments,
        "released": exported.released,
        "bytes": exported.size_bytes,
        "lost": [{"start": start, "stop": stop} for start, stop in exported.lost],
    }


def _deleted_row(deleted: DeletedPartition, partitions: int) -> dict[str, Any]:
    return {
        "topic": deleted.topic,
        "topic_id": str(deleted.part.topic_id),
        "partition": deleted.part.partition,
        "metadata_partition": metadata_partition(deleted.part, partitions),
        "has_objects": deleted.has_objects,
    }


def _print_report(
    export: ExportPlan, unreadable: Sequence[SkippedSegment], target: Path, partitions: int, *, dry_run: bool
) -> None:
    for partition in export.partitions:
        where = f"{TOPIC}-{metadata_partition(partition.part, partitions)}"
        released = f", {partition.released} of them pending deletion" if partition.released else ""
        contents = f"{counted(partition.segments, 'segment')}, {size(partition.size_bytes)}{released}"
        name = f"{partition.topic}-{partition.part.partition}"
        click.echo(f"{name}: {format_offsets(partition.log_start, partition.log_end)}, {contents}; {where}")
        for start, stop in partition.lost:
            click.echo(f"{name}: {format_offsets(start, stop)} are missing", err=True)
    undeleted = sorted({partition.topic for partition in export.deleted if partition.has_objects})
    if undeleted:
        click.echo(f"Kafka will not remove the objects of these deleted topics: {', '.join(undeleted)}", err=True)
    for manifest in unreadable:
        click.echo(f"NOT EXPORTED: {manifest.key}: {manifest.reason}", err=True)
    outcome = "would be written" if dry_run else f"written to {target}"
    contents = f"{counted(export.records, 'record')} of {counted(export.segments, 'segment')}"
    click.echo(f"{outcome}: {contents} in {counted(partitions, 'partition')} of {TOPIC}")
