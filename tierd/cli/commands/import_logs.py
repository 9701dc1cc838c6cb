"""`tierd import`: uploads Kafka log directories to a bucket, without a broker."""

import asyncio
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import Exit, StartRefused, UsageError
from tierd.base.files import path_exists
from tierd.base.ids import ID_BYTES, TopicPartition, Uuid
from tierd.base.text import counted, printable
from tierd.cli.common.file_ownership import act_as_service_user, file_bucket
from tierd.cli.common.options import (
    READABLE_PATH,
    config_option,
    dry_run_option,
    json_option,
    pass_options,
    set_option,
    topic_option,
)
from tierd.cli.common.output import format_offsets, print_json, progress_bar
from tierd.cli.common.parameter_types import PathListType, flatten
from tierd.cli.common.state_lock import lock_state_dir
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import SettingsError, load
from tierd.config.model import Settings
from tierd.config.state_files import CATALOG, REGISTRY
from tierd.config.validation import ACTIVE_KEY
from tierd.daemon.offline.source_offsets import read_source_offsets
from tierd.daemon.offline.state_reader import require_directories
from tierd.daemon.registry_state import new_identity
from tierd.reader.catalog.catalog import Catalog
from tierd.recovery.importing.group_offsets import SourceOffsets, count_offsets
from tierd.recovery.importing.importer import plan_import, run_import
from tierd.recovery.importing.partition_plan import ImportReport
from tierd.recovery.importing.source_logs import Notice, Sources, find_sources, is_selected
from tierd.recovery.importing.staging import Upload
from tierd.remote.format.segment.keyring import load_writer_key_ring
from tierd.remote.stores.factory import Bucket, open_bucket, open_store, parse_location
from tierd.status.text import size
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.tiering.costs.forecast import count_upload_requests
from tierd.tiering.interface.command_results import CommandOutcome, CommandProgress
from tierd.tiering.interface.options import TiererOptions

_HOLDER = "import_id"


@click.command("import", epilog="Example: tierd import --from logs --remote s3://my-bucket/ --state state")
@click.option("--from", "sources", metavar="DIR", type=PathListType(READABLE_PATH), multiple=True, callback=flatten,
              required=True, help="Kafka log directory, which is only read; may be repeated.")  # fmt: skip
@click.option("--remote", metavar="URL", required=True, help="s3://BUCKET/PREFIX/, az://CONTAINER/PREFIX/ or file:DIR.")
@click.option(
    "--state", metavar="DIR", type=READABLE_PATH, required=True, help="Directory that stores the import's progress."
)
@topic_option
@click.option("--active", is_flag=True, help="Refuse to start unless Kafka was shut down cleanly.")
@config_option
@set_option
@dry_run_option
@json_option
@pass_options
def import_logs(
    options: CommandLineOptions,
    sources: tuple[Path, ...],
    topics: tuple[str, ...],
    active: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Upload the segments and group offsets of Kafka log directories to a bucket.

    The directories are only read, so Kafka may be running. Active segments are imported only after a clean shutdown.
    Segments that are not flushed and replicated, or not before every open transaction, are left for a later import too.
    Running the command again, with the same or another replica, continues the import and adds records that the bucket
    lacks. The bucket must not have another owner.

    Exits with 1 if records are missing or cannot be imported (everything else is imported), with 3 if segments
    are left for a later import, and with 5 if the bucket is unavailable.
    """
    settings = load(replace(options, is_standalone=True))
    if problems := [refusal.problem for refusal in settings.refusals if refusal.problem.path == ACTIVE_KEY]:
        raise SettingsError(problems)
    if path_exists(settings.state_dir / REGISTRY):
        raise StartRefused(f"{settings.state_dir} is the state directory of a daemon: use another --state")
    directories = tuple(path.absolute() for path in sources)
    require_directories(directories)
    _check_outside_sources(directories, settings)
    act_as_service_user(
        settings, create=() if dry_run else [settings.state_dir, *file_bucket(settings)], read=directories
    )
    offsets = read_source_offsets(directories, partial(is_selected, topics))
    defaults, has_offsets = replace(settings.topic_defaults, tiering=True), any(count_offsets(offsets.partitions))
    source_logs = find_sources(directories, topics, defaults, requires_shutdown=active, may_be_empty=has_offsets)
    if dry_run:
        return _dry_run(settings, source_logs, offsets, as_json=as_json)
    report = _import(settings, source_logs, offsets)
    if as_json:
        extra = {"outcome": report.outcome.value, "detail": report.detail, "undeleted": report.undeleted}
        print_json(_document(settings, report, dry_run=False) | extra)
    else:
        _print_report(report, "imported", report.detail)
    return _choose_exit_code(report)


def _choose_exit_code(report: ImportReport) -> Exit:
    if report.outcome in (CommandOutcome.UNAVAILABLE, CommandOutcome.LOST):
        return Exit.BUCKET_SILENT
    if report.errors or report.outcome is CommandOutcome.FAILED:
        return Exit.FAILED
    return Exit.PINNED if report.deferred or report.active_segments else Exit.DONE


def _check_outside_sources(directories: Sequence[Path], settings: Settings) -> None:
    """Raise UsageError if the state directory or a file bucket would be created inside a source directory.

    Kafka refuses to start if its log directory has a subdirectory that is not a partition.
    """
    assert settings.remote.url is not None
    location = parse_location(settings.remote.url)
    written = {"--state": settings.state_dir} | (
        {"--remote": Path(location.bucket)} if location.scheme == "file" else {}
    )
    for option, path in written.items():
        for directory in directories:
            if not path_exists(path) and path.resolve().is_relative_to(directory.resolve()):
                raise UsageError(f"{option} {path} is inside the source {directory}, which an import must not change")


def _import(settings: Settings, sources: Sources, offsets: SourceOffsets) -> ImportReport:
    clock, disk, state_dir = SystemClock(), PosixDisk(), settings.state_dir
    ring = load_writer_key_ring(settings.remote.encryption)
    make_directory(disk, state_dir)
    with lock_state_dir(state_dir, "another import is running"), progress_bar("import") as update_progress:

        def on_progress(progress: CommandProgress) -> None:
            update_progress(asdict(progress) | {"detail": ""})

        assert settings.remote.url is not None
        bucket = replace(open_store(settings.remote.url, settings.remote, disk=disk, clock=clock), ring=ring)
        catalog = Catalog.open(state_dir / CATALOG)
        holder = catalog.get(_HOLDER) or str(Uuid(os.urandom(ID_BYTES)))
        catalog.put(_HOLDER, holder)
        owner = new_identity(Uuid.parse(holder), state_dir.stat().st_ino)
        options = TiererOptions(remote=settings.remote, state_dir=state_dir)
        return asyncio.run(run_import(options, clock, disk, bucket, catalog, sources, offsets, owner, on_progress))


def _dry_run(settings: Settings, sources: Sources, offsets: SourceOffsets, *, as_json: bool) -> int:
    clock, disk, path = SystemClock(), PosixDisk(), settings.state_dir / CATALOG
    with ExitStack() as stack:
        catalog = stack.enter_context(closing(Catalog.open(path))) if path_exists(path) else None

        @cache
        def open_once() -> Bucket:
            assert settings.remote.url is not None
            return stack.enter_context(open_bucket(settings.remote.url, settings.remote, disk, clock))

        report = plan_import(sources, open_once, catalog, disk, clock.now_ms())
    report.groups, report.group_offsets = count_offsets(offsets.partitions)
    report.errors += offsets.errors
    report.warnings += offsets.warnings
    requests: Counter[str] = Counter()
    for upload in (upload for uploads in report.planned.values() for upload in uploads if upload.size_bytes):
        requests += count_upload_requests(upload.size_bytes, settings.remote.part_bytes)
    rows = [_plan_row(name, uploads) for name, uploads in report.planned.items()]
    if as_json:
        extra = {"requests": dict(sorted(requests.items())), "planned": rows}
        print_json(_document(settings, report, dry_run=True) | extra)
    else:
        for row in rows:
            if row["segments"]:
                name, span = f"{row['topic']}-{row['partition']}", format_offsets(row["start"], row["stop"])
                click.echo(f"{name}: {span}, {counted(row['segments'], 'segment')}, {size(row['bytes'])}")
        _print_report(report, "would be imported", counted(sum(requests.values()), "request"))
    return _choose_exit_code(report)


def _plan_row(name: TopicPartition, uploads: Sequence[Upload]) -> dict[str, Any]:
    """Summarize a partition's uploads as a row of `planned` in the --json document. `stop` is exclusive."""
    return {
        "topic": name.topic,
        "partition": name.partition,
        "segments": len(uploads),
        "bytes": sum(upload.size_bytes for upload in uploads),
        "start": uploads[0].start if uploads else None,
        "stop": uploads[-1].stop if uploads else None,
    }


def _sorted(notices: Sequence[Notice]) -> list[Notice]:
    return sorted(notices, key=lambda notice: notice.name)


def _notice_rows(notices: Sequence[Notice], **fields: object) -> list[dict[str, object]]:
    return [
        {"topic": notice.name.topic, "partition": notice.name.partition, "reason": notice.reason, **fields}
        for notice in _sorted(notices)
    ]


def _document(settings: Settings, report: ImportReport, *, dry_run: bool) -> dict[str, object]:
    return {
        "url": settings.remote.url,
        "dry_run": dry_run,
        "segments": report.segments,
        "bytes": report.size_bytes,
        "replaced": report.replaced,
        "left": _notice_rows(report.errors, failed=True) + _notice_rows(report.deferred, failed=False),
        "warnings": _notice_rows(report.warnings),
        "active_segments": report.active_segments,
        "active_bytes": report.active_bytes,
        "groups": report.groups,
        "group_offsets": report.group_offsets,
    }


def _print_report(report: ImportReport, outcome: str, detail: str) -> None:
    for label, notices in (("warning", report.warnings), ("left", report.errors), ("left", report.deferred)):
        for notice in _sorted(notices):
            click.echo(f"{label}: {notice.name}: {printable(notice.reason)}", err=True)
    if report.undeleted is not None:
        click.echo(f"warning: {printable(report.undeleted)}", err=True)
    if report.active_segments:
        contents = f"{counted(report.active_segments, 'active segment')}, {size(report.active_bytes)}"
        click.echo(f"not imported: {contents}: shut Kafka down cleanly, and repeat the command", err=True)
    if report.groups:
        offsets = counted(report.group_offsets, "committed offset")
        click.echo(f"{outcome}: {offsets} of {counted(report.groups, 'consumer group')}")
    replaced = (
        f", {counted(report.replaced, 'of them a replacement', 'of them replacements')}" if report.replaced else ""
    )
    more = f"; {printable(detail)}" if detail else ""
    click.echo(f"{outcome}: {counted(report.segments, 'segment')}{replaced}, {size(report.size_bytes)}{more}")
