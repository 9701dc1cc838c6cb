"""`tierd index`: builds or extends the key index of an archived topic. It needs no daemon."""

from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from typing import Any

import click

from tierd.base.errors import Exit
from tierd.base.text import counted
from tierd.cli.common.bucket_scan import reuse_freed_buffers
from tierd.cli.common.options import dry_run_option, json_option, location_options, remote_option, set_option
from tierd.cli.common.output import print_document, progress_bars
from tierd.cli.common.parameter_types import PartitionListType
from tierd.cli.common.read_notes import print_message
from tierd.cli.common.record_options import interrupt_on_sigterm, locate_archive
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint, suggesting_thaw, thaw_options
from tierd.config.command_line import CommandLineOptions
from tierd.query.archive_reader import ArchiveReader
from tierd.query.key_indexer import index_topic, open_for_indexing
from tierd.query.records.plan import SegmentRead
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.recovery.thaw.record_rehearsal import list_download_keys
from tierd.status.text import size


@click.command(epilog="Example: tierd index orders --remote s3://my-bucket/logs/")
@click.argument("topic")
@click.option("--partition", "partitions", metavar="N", type=PartitionListType(), multiple=True,
              help="Index only these partitions, such as 0,3; may be repeated.")  # fmt: skip
@click.option("--check", is_flag=True, help="Also download the existing index, and rebuild its corrupt objects.")
@dry_run_option
@json_option
@thaw_options
@remote_option
@set_option
@location_options
def index(
    options: CommandLineOptions,
    topic: str,
    partitions: tuple[tuple[int, ...], ...],
    check: bool,
    dry_run: bool,
    as_json: bool,
    thaw: Thaw | None,
) -> int:
    """Build or extend the key index of TOPIC, so that --key downloads only the ranges that may have the key.

    It reads the segments that are not indexed yet, and writes objects under tierd/index/ in the bucket. Repeat the
    command to resume after an interruption, or to add new segments. Exits with 1 if a segment cannot be read.
    """
    settings, url = locate_archive(options)
    numbers = tuple(number for group in partitions for number in group) or None
    reuse_freed_buffers()
    if thaw is not None:
        with interrupt_on_sigterm(), open_for_indexing(settings, url) as (_, archive):
            return thaw.run(archive.inventory.bucket, partial(_rehearse, archive, topic, numbers, check))
    with (
        interrupt_on_sigterm(),
        suggesting_thaw(),
        open_for_indexing(settings, url) as (bucket, archive),
        progress_bars() as bars,
    ):
        task = bars.add_task(topic, total=None, detail="")

        def show(partition: int, done_bytes: int, total_bytes: int) -> None:
            bars.update(task, completed=done_bytes, total=total_bytes, detail=f"partition {partition}")

        report = index_topic(bucket, archive, topic, numbers, dry_run=dry_run, check=check, on_progress=show)
    print_document({"url": url, "topic": topic, "dry_run": dry_run, **asdict(report)}, as_json, _print_summary)
    for problem in report.problems:
        print_message("tierd", problem)
    if unlisted := report.failures - len(report.problems):
        print_message("tierd", counted(unlisted, "more failure"))
    print_thaw_hint(archive.inventory.bucket)
    return Exit.FAILED if report.failures else Exit.DONE


def _rehearse(
    archive: ArchiveReader, topic: str, partitions: tuple[int, ...] | None, check: bool, needed: NeededObjects
) -> None:
    def add(read: SegmentRead) -> None:
        needed.planned.update(list_download_keys(read))

    index_topic(archive.inventory.bucket, archive, topic, partitions, dry_run=True, check=check, on_planned=add)


def _print_summary(summary: Mapping[str, Any]) -> None:
    action = "would index" if summary["dry_run"] else "indexed"
    click.echo(f"{action} {counted(summary['segments'], 'segment')}, {size(summary['source_bytes'])}")
    click.echo(f"the index has {counted(summary['objects'], 'object')}, {size(summary['index_bytes'])}")
