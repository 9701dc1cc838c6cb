"""`tierd ls`: lists the topics of a bucket, or the partitions of one topic. The bucket is only read."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from functools import wraps
from typing import Any

import click

from tierd.api import Archive
from tierd.base.clock import format_timestamp
from tierd.base.errors import Exit
from tierd.base.text import counted
from tierd.cli.common.damage_advice import print_damage_advice
from tierd.cli.common.options import json_option
from tierd.cli.common.output import format_offsets, format_range, plain_table, print_json
from tierd.cli.common.read_notes import print_not_covered
from tierd.cli.common.record_options import archive_options
from tierd.cli.common.thaw_options import Thaw, thaw_and_dry_run_options
from tierd.query.listing import ArchiveListing, OffsetGap, PartitionInfo, TopicInfo
from tierd.reader.inventory.deleted_records import describe_deadline
from tierd.status.text import size

_TOPIC_COLUMNS = ("topic", "partitions", "offset count", "size", "gaps", "oldest (UTC)", "newest (UTC)", "")
_PARTITION_COLUMNS = ("partition", "offsets", "size", "gaps", "oldest (UTC)", "newest (UTC)", "")


def _accept_url_as_argument(command: Callable[..., int]) -> Callable[..., int]:
    """Treat a TOPIC that is a bucket URL as --remote. A topic name cannot contain a colon."""

    @wraps(command)
    def wrapper(topic: str | None, remote: str | None, **values: Any) -> int:
        if topic is not None and ("://" in topic or topic.startswith("file:")):
            if remote is not None:
                raise click.UsageError("two buckets given: pass the URL either as the argument or with --remote")
            topic, remote = None, topic
        return command(topic=topic, remote=remote, **values)

    return wrapper


@click.command("ls", epilog="Example: tierd ls orders --remote s3://my-bucket/logs/")
@click.argument("topic", required=False)
@click.option("--check", is_flag=True, help="List every object to find missing segments, even in a large archive.")
@json_option
@thaw_and_dry_run_options
@_accept_url_as_argument
@archive_options
def ls(archive: Archive, topic: str | None, check: bool, as_json: bool, thaw: Thaw | None) -> int:
    """List the topics in a bucket, or the partitions of TOPIC, with their offsets, size, gaps and time range.

    A bucket URL in place of TOPIC is the same as --remote. OLDEST and NEWEST are timestamps of records or
    transaction markers; ~ marks an estimate. Deleted topics and records are shown while they are recoverable, with
    their deadline. With --include-deleted, the offsets, sizes and times include the deleted records.

    Exits with 1 if a partition has a gap or metadata is corrupt. In a large archive, only --check finds the older gaps
    that are not recorded. Segments are not read; `tierd verify` checks them.
    """
    if thaw is not None:
        return thaw.run(archive.reader.inventory.bucket, lambda _: archive.reader.listing(topic, check=check))
    listing = archive.reader.listing(topic, check=check)
    problems = list(_problems(listing))
    unchecked = sum(not part.is_checked for item in listing.topics for part in item.partitions)
    if as_json:
        url = archive.reader.inventory.bucket.url
        topics, notes = list(map(asdict, listing.topics)), list(map(asdict, listing.not_covered))
        document = {
            "url": url,
            "topics": topics,
            "problems": problems,
            "not_covered": notes,
            "is_checked": not unchecked,
        }
        if topic is None and archive.reader.inventory.bucket.as_of_ms is not None:
            from tierd.query.listing import list_erasures
            from tierd.reader.versions.later_changes import list_later_changes

            document["erasures"] = list(map(asdict, list_erasures(archive.reader.contents(None).inventory)))
            document["later_changes"] = list(map(asdict, list_later_changes(archive.reader.inventory.bucket)))
        print_json(document)
    else:
        lines = _topic_table(listing) if topic is None else _partition_tables(listing)
        click.echo("\n".join(lines))
        if not archive.reader.include_deleted and any(p.deleted for item in listing.topics for p in item.partitions):
            click.echo("--include-deleted lets cat, export, replay and restore read what is recoverable", err=True)
    if unchecked:
        subject = f"the older objects of {counted(unchecked, 'partition')}"
        click.echo(f"{subject} were not listed, so only their recorded gaps are shown; --check lists them", err=True)
    print_not_covered(listing.not_covered)
    for problem in problems:
        click.echo(problem, err=True)
    gaps = (gap for item in listing.topics for part in item.partitions for gap in part.gaps)
    if listing.unreadable or not all(gap.is_accepted for gap in gaps):
        print_damage_advice(archive.settings, is_certain=bool(listing.unreadable))
    return Exit.FAILED if problems else Exit.DONE


def _topic_table(listing: ArchiveListing) -> Iterator[str]:
    rows = []
    for topic in listing.topics:
        parts = topic.partitions
        offsets, gaps = sum(part.stop - part.start for part in parts), sum(len(part.gaps) for part in parts)
        remarks = [*_topic_state(topic, listing.now_ms)]
        if topic.deleted_ms is None and (deleted := [part.deleted for part in parts if part.deleted]):
            count = sum(item.stop - item.start for item in deleted)
            remarks.append(f"deleted offsets: {count}, {describe_deadline(deleted, listing.now_ms)}")
        rows.append([topic.name, str(len(parts)), str(offsets), *_shared_cells(topic, gaps), "; ".join(remarks)])
    return plain_table(_TOPIC_COLUMNS, rows, range(1, 5))


def _partition_tables(listing: ArchiveListing) -> Iterator[str]:
    for number, topic in enumerate(listing.topics):
        if number:
            yield ""
        yield ", ".join([f"topic {topic.name}", f"id {topic.topic_id}", *_topic_state(topic, listing.now_ms)])
        rows = [_partition_cells(topic, part, listing.now_ms) for part in topic.partitions]
        yield from plain_table(_PARTITION_COLUMNS, rows, range(1, 4))


def _partition_cells(topic: TopicInfo, part: PartitionInfo, now_ms: int) -> Sequence[str]:
    remark, deleted = "", part.deleted
    if deleted is not None and (topic.deleted_ms is None or deleted.start < part.start):
        remark = f"deleted {format_offsets(deleted.start, deleted.stop)}, {describe_deadline([deleted], now_ms)}"
    return [str(part.partition), format_range(part.start, part.stop), *_shared_cells(part, len(part.gaps)), remark]


def _shared_cells(info: TopicInfo | PartitionInfo, gaps: int) -> list[str]:
    oldest, newest = (
        "-" if time_ms is None else format_timestamp(time_ms).removesuffix(" UTC")
        for time_ms in (info.min_timestamp_ms, info.max_timestamp_ms)
    )
    newest = newest if info.is_max_timestamp_exact else f"~{newest}"
    is_estimate = info.min_timestamp_ms is not None and not info.is_min_timestamp_exact
    return [size(info.size_bytes), str(gaps), f"~{oldest}" if is_estimate else oldest, newest]


def _topic_state(topic: TopicInfo, now_ms: int) -> Iterable[str]:
    if topic.deleted_ms is not None:
        deleted = [part.deleted for part in topic.partitions if part.deleted]
        yield f"DELETED at {format_timestamp(topic.deleted_ms)}, {describe_deadline(deleted, now_ms)}"
    elif topic.is_refetched:
        yield "replaced by `tierd refetch`, kept in the archive"
    elif topic.kafka_deleted_ms is not None:
        yield f"deleted in Kafka at {format_timestamp(topic.kafka_deleted_ms)}, kept in the archive"


def _problems(listing: ArchiveListing) -> Iterator[str]:
    for topic in listing.topics:
        for part in topic.partitions:
            yield from (f"{topic.name}-{part.partition}: {_describe_gap(gap)}" for gap in part.gaps)
    if listing.unknown_end is not None:
        yield listing.unknown_end.detail
    for key in listing.unreadable:
        yield f"{key} is corrupt, so offsets, gaps and deletions may be wrong; run `tierd verify`"


def _describe_gap(gap: OffsetGap) -> str:
    offsets = f"offset {gap.start} is" if gap.stop == gap.start + 1 else f"{format_offsets(gap.start, gap.stop)} are"
    return f"{offsets} missing from the bucket" + (" (accepted as lost)" if gap.is_accepted else "")
