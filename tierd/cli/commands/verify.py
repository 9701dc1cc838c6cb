"""`tierd verify`: checks that the data in the bucket is complete and intact. It needs no daemon."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError, UsageError, exit_code_for
from tierd.base.files import is_directory, path_exists
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import merge_spans
from tierd.base.text import counted
from tierd.checks.source.inputs import CheckRequest
from tierd.cli.common.bucket_scan import reuse_freed_buffers
from tierd.cli.common.control_client import NoStateDirectory, RequestFailed, send_request
from tierd.cli.common.damage_advice import advising_on_damage, print_damage_advice
from tierd.cli.common.file_ownership import act_as_service_user
from tierd.cli.common.options import (
    PATH,
    READABLE_PATH,
    add_stored_remote,
    as_of_option,
    json_option,
    location_options,
    print_as_of_note,
    set_option,
    topic_option,
)
from tierd.cli.common.output import format_offsets, print_json, progress_bar
from tierd.cli.common.parameter_types import BrokerListType, IntegerType, PercentType, SizeType
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint, suggesting_thaw, thaw_and_dry_run_options
from tierd.config.command_line import CommandLineOptions, selects_installation
from tierd.config.load import load
from tierd.config.location_types import HostPort
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import CATALOG, VERIFY
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.verify.checkpoint import (
    AFTER_PARTITIONS,
    Budget,
    LocalState,
    PartitionReport,
    VerifyCheckpoint,
    load_checkpoint,
    read_local_state,
    read_log_start,
    save_checkpoint,
    starting_checkpoint,
)
from tierd.reader.verify.findings import FindingKind, RangeVerdict, Verdict, choose_exit_code
from tierd.reader.verify.last_result import record_verification
from tierd.reader.verify.verifier import Verifier, VerifyReport
from tierd.recovery.thaw.verify_rehearsal import rehearse_verification
from tierd.remote.stores.factory import Bucket, open_bucket
from tierd.status.text import size
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.options import TiererOptions
from tierd.watch.repair.transaction_repair import TransactionRepair

_RANGES_PER_REQUEST = 500
_HEAL_HINT = "to make the daemon recheck these objects and repair what it can, repeat the command with --heal"
_ACCEPT_HINT = (
    "these records were never uploaded; `tierd gaps list` shows them, and `tierd gaps accept` accepts the loss"
)


@click.command("verify", epilog="Example: tierd verify --remote s3://my-bucket/logs/ --deep --sample 10%")
@location_options
@click.option("--remote", metavar="URL", help="Bucket URL; no local state is needed.")
@as_of_option
@click.option(
    "--source", metavar="HOST:PORT", type=BrokerListType(), help="Compare the archive with this Kafka cluster."
)
@click.option(
    "--client-config",
    "properties_file",
    metavar="FILE",
    type=PATH,
    help="With --source: client properties (Java or librdkafka) for TLS and SASL.",
)
@set_option
@topic_option
@click.option("--deep", is_flag=True, help="Read all data, and check every batch's CRC and the indexes.")
@click.option("--sample", metavar="N%", type=PercentType(), default="100", help="Check only N% of the segments.")
@click.option("--budget-requests", metavar="N", type=IntegerType(1), help="Make at most N requests.")
@click.option("--budget-bytes", metavar="N", type=SizeType(1), help="Read at most N bytes, such as 10GiB.")
@click.option(
    "--resume", metavar="FILE", type=READABLE_PATH, help="Save progress to FILE and resume from it on the next run."
)
@click.option(
    "--heal",
    is_flag=True,
    help="Make the daemon re-upload corrupt segments that are still local. With --deep, repair transaction indexes.",
)
@click.option("--anew", "start_over", is_flag=True, help="Start over instead of resuming an unfinished run.")
@json_option
@thaw_and_dry_run_options
def verify(
    options: CommandLineOptions,
    source: tuple[HostPort, ...] | None,
    properties_file: Path | None,
    topics: tuple[str, ...],
    deep: bool,
    sample: float,
    budget_requests: int | None,
    budget_bytes: int | None,
    resume: Path | None,
    heal: bool,
    start_over: bool,
    as_json: bool,
    thaw: Thaw | None,
) -> int:
    """Check that the archive is complete and intact, and print a verdict for each range of offsets.

    By default only metadata is checked: object sizes, manifests, record counts, leader epochs, topic files, and the
    checksums that the server reports. --deep reads every record batch. Only --heal writes to the bucket. If a run
    reaches its budget, the next run resumes where it stopped.

    With --topic, the run checks only those topics and the metadata of the archive as a whole. It saves no progress,
    and its success does not count as a verification of the archive in `tierd status` and the metrics.

    With --source, the run instead compares the archive with the Kafka cluster, and says of each topic, partition and
    group whether it is equal, behind, not selected, removed on purpose or missing. --deep then compares the records.
    A topic that --topic names without a pattern must be equal.

    With --as-of, the run neither uses nor changes what the state directory knows. Only --resume saves its progress.

    Exits with 1 if any verdict is FAILURE, and otherwise with 3 if the run has reached its budget.
    """
    _check_source_options(
        properties_file, has_source=source is not None, is_stateful=bool(resume or heal or start_over)
    )
    _check_as_of_options(options, heal=heal, has_source=source is not None)
    if heal and thaw is not None:
        raise click.UsageError("--thaw and --heal cannot be combined: add --heal once the objects are readable")
    budget = Budget(budget_requests, budget_bytes)
    _check_options(options, topics, resume, needs_daemon=heal and not deep)
    with _load_settings(options) as (settings, has_state), advising_on_damage(settings), suggesting_thaw():
        url = _require_url(settings, has_state=has_state)
        if source is not None:
            from tierd.cli.commands.verify_source import verify_source

            request = CheckRequest(topics=topics, deep=deep, sample_percent=sample, budget=budget)
            servers = ",".join(map(str, source))
            return verify_source(settings, url, servers, properties_file, request, as_json=as_json, thaw=thaw)
        print_as_of_note(settings)
        has_state = has_state and settings.as_of_ms is None  # the state directory describes the current bucket
        if has_state and resume is None:
            act_as_service_user(settings)
        file = resume or (settings.state_dir / VERIFY if has_state and not topics else None)
        clock, as_of_ms = SystemClock(), settings.as_of_ms
        fresh = VerifyCheckpoint(url=url, deep=deep, percent=sample, started_ms=clock.now_ms(), as_of_ms=as_of_ms)
        initial = starting_checkpoint(None if file is None else load_checkpoint(file), fresh, start_over=start_over)
        local = _local_state(settings) if has_state and options.remote is None else None
        with open_bucket(url, settings.remote, PosixDisk(), clock, with_keys=True, as_of_ms=as_of_ms) as bucket:
            if thaw is not None:
                return thaw.run(bucket, partial(rehearse_verification, bucket, clock, initial, budget, topics, local))
            report = _run_verification(bucket, initial, budget, file, topics=topics, local=local)
        if has_state and resume is not None:
            act_as_service_user(settings)  # only now, because the checkpoint belongs to the caller
        if has_state and (not topics or report.verdict is Verdict.FAILURE):
            record_verification(PosixDisk(), settings.state_dir, report, SystemClock().now_ms())
    if as_json:
        print_json(_document(report))
    else:
        to_continue = "use --resume FILE to be able to continue" if file is None else "repeat the command to continue"
        _print_report(report, budget_hint="raise the budget, or omit --topic" if topics else to_continue)
    _suggest_remedies(report, settings, can_heal=has_state and mode_of(settings).writes_bucket and not heal)
    print_thaw_hint(bucket)
    if heal:
        try:
            _repair_transactions(report, settings)
            _heal(report, settings.control_socket if selects_installation(options) else None)
        except TierdError as error:  # Do not let main print a second JSON document after the report.
            click.echo(f"tierd: {error}", err=True)
            return error.exit if isinstance(error, RequestFailed) else exit_code_for(error)
    return choose_exit_code(report.verdict, is_complete=report.complete)


def _require_url(settings: Settings, *, has_state: bool) -> str:
    url = settings.remote.url
    if url is None and not has_state:
        raise NoStateDirectory(settings.state_dir)
    if url is None:
        raise UsageError("no bucket given: pass --remote URL, or a state directory that has a bucket")
    return url


def _check_options(
    options: CommandLineOptions, topics: tuple[str, ...], resume: Path | None, *, needs_daemon: bool
) -> None:
    if topics and resume is not None:
        raise click.UsageError("--topic and --resume cannot be combined: saved progress covers all topics")
    if needs_daemon and not selects_installation(options):
        raise click.UsageError("--heal requires a running tierd: pass --data, --state or -c")


def _check_source_options(properties_file: Path | None, *, has_source: bool, is_stateful: bool) -> None:
    if not has_source and properties_file is not None:
        raise click.UsageError("--client-config requires --source")
    if has_source and is_stateful:
        raise click.UsageError("--source only reads and saves no progress: omit --heal, --resume and --anew")


def _check_as_of_options(options: CommandLineOptions, *, heal: bool, has_source: bool) -> None:
    if options.as_of_ms is not None and heal:
        raise click.UsageError("--as-of and --heal cannot be combined: old versions cannot be repaired")
    if options.as_of_ms is not None and has_source:
        raise click.UsageError("--as-of and --source cannot be combined: the cluster can only be read as it is now")


def _suggest_remedies(report: VerifyReport, settings: Settings, *, can_heal: bool) -> None:
    """A recheck by the daemon also writes repairs to the bucket, so it is only requested with --heal."""
    failed = [partition for partition in report.checkpoint.reports if partition.verdict is Verdict.FAILURE]
    ranges = [item for partition in failed for item in partition.ranges if item.verdict is Verdict.FAILURE]
    is_recorded = ranges and all(FindingKind.RECORDED_LOSS in item.kinds for item in ranges)
    if can_heal and is_recorded and not report.unreadable_topics:
        click.echo(_ACCEPT_HINT, err=True)
    elif can_heal and (failed or report.unreadable_topics):
        is_sampled = report.checkpoint.percent < 100
        click.echo(f"{_HEAL_HINT} and without --sample" if is_sampled else _HEAL_HINT, err=True)
    if report.problems or (failed and not is_recorded):
        print_damage_advice(settings, is_certain=bool(report.problems))


def _repair_transactions(report: VerifyReport, settings: Settings) -> None:
    """Add the transaction index entries that the report misses. This needs only the bucket."""
    clock, disk = SystemClock(), PosixDisk()
    options = TiererOptions(remote=settings.remote, state_dir=settings.state_dir)
    for partition in report.checkpoint.reports:
        spans = [
            (item.start, item.stop) for item in partition.ranges if FindingKind.UNINDEXED_TRANSACTION in item.kinds
        ]
        if not spans:
            continue
        name = TopicPartition(partition.topic, partition.partition)
        part = PartitionId(partition.topic_id, partition.partition)
        with open_bucket(report.checkpoint.url, settings.remote, disk, clock, writable=True, with_keys=True) as bucket:
            repaired = counted(TransactionRepair(bucket, options, clock, disk, name, part).run(spans), "segment")
        click.echo(f"{name}: repaired the transaction index of {repaired}; verify again to confirm", err=True)


def _heal(report: VerifyReport, socket: Path | None) -> None:
    """Request repair of the topic files and offset ranges that failed verification. The daemon rereads them first."""
    if socket is None:
        return
    for topic_id in sorted(report.unreadable_topics):
        send_request(socket, "look_into", topic_id=str(topic_id), partition=0, ranges=[])
    segments = 0
    for partition in report.checkpoint.reports:
        failed = merge_spans((item.start, item.stop) for item in partition.ranges if item.verdict is Verdict.FAILURE)
        for start in range(0, len(failed), _RANGES_PER_REQUEST):
            ranges = failed[start : start + _RANGES_PER_REQUEST]
            reply = send_request(
                socket, "look_into", topic_id=str(partition.topic_id), partition=partition.partition, ranges=ranges
            )
            segments += reply.result["segments"]
    rechecked = counted(segments, "segment")
    click.echo(f"the daemon is rechecking {rechecked}; `tierd status` lists any it cannot repair", err=True)


@contextmanager
def _load_settings(options: CommandLineOptions) -> Iterator[tuple[Settings, bool]]:
    """Yield the settings and whether a state directory exists. With only --remote, no local file is read."""
    if selects_installation(options) or not (options.remote or options.environment.get("TIERD_REMOTE_URL")):
        settings = add_stored_remote(load(options))
        yield settings, is_directory(settings.state_dir)
        return
    with TemporaryDirectory(prefix="tierd-") as empty_state:
        yield load(replace(options, state=Path(empty_state), is_standalone=True)), False


def _local_state(settings: Settings) -> LocalState | None:
    path = settings.state_dir / CATALOG
    if not path_exists(path):
        return None

    def reread_log_start(part: PartitionId, head_epoch: int) -> int | None:
        with closing(Catalog.open(path)) as catalog:  # an open one would cache the row
            return read_log_start(catalog, part, head_epoch)

    try:
        with closing(Catalog.open(path)) as catalog:
            state = read_local_state(catalog, is_owner=catalog.has_held_claim)
            return replace(state, read_log_start=reread_log_start)
    except (TierdError, OSError, sqlite3.Error) as error:
        click.echo(f"cannot compare the bucket with the local catalog: {error}", err=True)
        return None


def _run_verification(
    bucket: Bucket,
    initial: VerifyCheckpoint,
    budget: Budget,
    file: Path | None,
    *,
    topics: tuple[str, ...],
    local: LocalState | None,
) -> VerifyReport:
    clock, disk = SystemClock(), PosixDisk()
    reuse_freed_buffers()

    def save(checkpoint: VerifyCheckpoint) -> None:
        if file is not None:
            save_checkpoint(disk, file, checkpoint)

    with progress_bar("verify") as update_progress:
        return Verifier(
            bucket,
            clock,
            initial,
            budget=budget,
            threads=None,
            save=save,
            report=lambda progress: update_progress(asdict(progress) | {"bytes": None}),
            local=local,
            topics=topics,
        ).run()


def _document(report: VerifyReport) -> dict[str, Any]:
    """Return the --json document. End offsets are exclusive."""
    checkpoint = report.checkpoint
    return {
        "url": checkpoint.url,
        "archive_id": report.archive_id,
        "deep": checkpoint.deep,
        "sample_percent": checkpoint.percent,
        "verdict": report.verdict,
        "complete": report.complete,
        "requests": checkpoint.requests,
        "bytes": checkpoint.bytes,
        "problems": list(report.problems),
        "warnings": list(report.warnings),
        "unverified": [item.row() for item in report.unverified],
        "partitions": [_partition_row(partition) for partition in checkpoint.reports],
    }


def _partition_row(report: PartitionReport) -> dict[str, Any]:
    fields = {name: getattr(report, name) for name in ("topic", "partition", "log_start", "copied_to", "segments")}
    ranges = [asdict(checked) for checked in report.ranges]
    totals = {"topic_id": str(report.topic_id), "looked_into": report.looked_into, "verdict": report.verdict}
    return fields | totals | {"ranges": ranges}


def _print_report(report: VerifyReport, *, budget_hint: str) -> None:
    checkpoint = report.checkpoint
    for problem in report.problems:
        click.echo(f"{Verdict.FAILURE}: {problem}")
    for warning in report.warnings:
        click.echo(f"{Verdict.WARNING}: {warning}")
    ids: dict[str, set[Uuid]] = {}
    for partition in checkpoint.reports:
        ids.setdefault(partition.topic, set()).add(partition.topic_id)
    for partition in checkpoint.reports:
        is_name_reused = len(ids[partition.topic]) > 1
        suffix = f" (topic id {partition.topic_id})" if is_name_reused else ""
        for checked in partition.ranges:
            click.echo(f"{partition.topic}-{partition.partition}{suffix}: {_format_range(checked)}")
    segments = sum(partition.segments for partition in checkpoint.reports)
    checked_count = sum(partition.looked_into for partition in checkpoint.reports)
    scope = "checked in full" if checkpoint.deep else "checked by metadata only (--deep reads the records)"
    click.echo(
        f"{report.verdict}: {counted(len(checkpoint.reports), 'partition')},"
        f" {checked_count} of {counted(segments, 'segment')} {scope},"
        f" {counted(checkpoint.requests, 'request')}, {size(checkpoint.bytes)}"
    )
    if checkpoint.cursor is not None:
        position = f"{checkpoint.cursor.topic}-{checkpoint.cursor.partition}, offset {checkpoint.cursor.offset}"
        if checkpoint.cursor.topic == AFTER_PARTITIONS.topic:
            position = "the write-ahead log"
        click.echo(f"incomplete: the budget ran out at {position}; {budget_hint}", err=True)


def _format_range(checked: RangeVerdict) -> str:
    line = f"{checked.verdict}: {format_offsets(checked.start, checked.stop)}"
    return f"{line}: {'; '.join(checked.reasons)}" if checked.reasons else line
