"""`tierd plan`: estimates the cost of uploading the data directories of tierd or Kafka, or a mirror's source."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock
from tierd.base.errors import CorruptFile, UsageError
from tierd.base.text import counted
from tierd.cli.common.options import READABLE_PATH, config_option, json_option, pass_options, set_option
from tierd.cli.common.output import print_json
from tierd.cli.common.parameter_types import ByteRateType, IntegerType, PathListType, flatten
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.config.state_files import REGISTRY
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.config.topic_settings import HOUR_MS, MIB, TopicSettings
from tierd.config.units import show_ms
from tierd.daemon.offline.state_reader import (
    LocalPartition,
    LocalSegment,
    data_dirs_of,
    read_registry,
    require_directories,
    scan_data_directory,
)
from tierd.status.text import describe_prices, money, size
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.tiering.costs.forecast import Assumptions, PartitionSizes, WriteHistory, forecast_costs

_INDEX_SUFFIXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX, Suffix.SNAPSHOT)
_DEFAULT_NODES = 3
_PER_DAY = ByteRateType(per="d")
_UNKNOWN_RATE = "the write rate is unknown: pass --per-day"
_WAL_ADVICE = (
    "note: a short tierd.archive.max.age.ms costs requests for each partition; to lose only seconds with the host, "
    "the default age with the write-ahead log is enough (docs/operate/disks.md)"
)


@click.command("plan", epilog="Example: tierd plan --data kafka-logs --per-day 50GiB")
@config_option
@click.option("--data", metavar="DIR", type=PathListType(READABLE_PATH), multiple=True, callback=flatten,
              help="Data directory; may be repeated.")  # fmt: skip
@click.option("--state", metavar="DIR", type=READABLE_PATH, help="State directory. Default: <data>.tierd.")
@pass_options
@set_option
@click.option("--rate", metavar="SIZE", type=ByteRateType(1), default=100 * MIB, help="Upload rate/s. Default: 100MiB.")
@click.option("--per-day", metavar="SIZE", type=_PER_DAY, help="Bytes produced per day. Default: as in the logs.")
@click.option("--read-per-day", metavar="SIZE", type=_PER_DAY, default=0, help="Remote reads per day. Default: 0.")
@click.option("--watch", is_flag=True, help="Estimate watch mode. Implied by a configuration file for that mode.")
@click.option("--nodes", metavar="N", type=IntegerType(1, 10_000), help="Watch mode: tierd instances. Default: 3.")
@json_option
def plan(
    options: CommandLineOptions,
    rate: int,
    per_day: int | None,
    read_per_day: int,
    watch: bool,
    nodes: int | None,
    as_json: bool,
) -> int:
    """Estimate the time and cost of uploading all closed segments, and the monthly cost from then on.

    --data may name the log directories of tierd or of Kafka. They are only read, and no bucket is accessed. Prices come
    from the prices.* settings. In watch mode, the estimate includes the partial uploads of active segments that
    tierd.archive.max.age.ms causes. With a configuration file for mirror mode, the command samples the topics of the
    source cluster instead of reading directories.
    """
    settings = load(options)
    watch = watch or mode_of(settings).follows_cluster
    if nodes is not None and not watch:
        raise click.UsageError("--nodes applies only to watch mode; add --watch")
    is_mirror = mode_of(settings).mirrors_cluster and not watch
    if is_mirror:
        from tierd.cli.commands.plan_source import measure_source

        partitions, where = list(measure_source(settings, SystemClock().now_ms())), "the source cluster"
        rate = min(rate, settings.mirror.bytes_per_second or rate)
    else:
        directories = settings.watch.log_dirs if mode_of(settings).reads_broker_files else data_dirs_of(settings)
        require_directories(directories)
        partitions = list((_watched_partitions if watch else _tiered_partitions)(settings, directories))
        where = ", ".join(map(str, directories)) or "any data directory"
    if not partitions:
        raise UsageError(f"no partitions to upload in {where}")
    watch_nodes = (nodes or _DEFAULT_NODES) if watch else None
    assumptions = Assumptions(
        rate_bytes_s=rate,
        bytes_per_day=per_day,
        read_per_day=read_per_day,
        watch_nodes=watch_nodes,
        is_mirror=is_mirror,
        retention_check_ms=settings.retention_check_ms,
        default_age_ms=replace(settings.topic_defaults, watched=watch).resolve_watched("").tierd_archive_max_age_ms,
    )
    document = forecast_costs(settings.prices, settings.remote, partitions, assumptions)
    if as_json:
        print_json(document)
    else:
        for line in _format_forecast(document):
            click.echo(line)
        if not watch and any(map(_has_short_age, partitions)):
            click.echo(_WAL_ADVICE)
    return 0


def _has_short_age(partition: PartitionSizes) -> bool:
    """A mirror gives the schemas a short age by itself."""
    age_ms = partition.settings.archive_roll_ms
    return age_ms is not None and age_ms < HOUR_MS and partition.topic != SCHEMAS_TOPIC


def _tiered_partitions(settings: Settings, directories: Iterable[Path]) -> Iterator[PartitionSizes]:
    """Yield the partitions that own mode would upload."""
    topics, _ = read_registry(settings.state_dir / REGISTRY)
    registered = {row.name: row for row in topics}
    defaults = replace(settings.topic_defaults, tiering=True)
    for path in directories:
        for name, local in scan_data_directory(path):
            row = registered.get(name.topic)
            adopted = row is None or row.adopted
            limits = defaults.resolve(name.topic, row.config if row else {}, adopted=adopted)
            if name.topic not in LOCAL_ONLY_TOPICS and limits.remote_storage_enable:
                yield _measure_partition(name.topic, local, limits, adopted=adopted)


def _watched_partitions(settings: Settings, directories: Iterable[Path]) -> Iterator[PartitionSizes]:
    """Yield the partitions that watch mode would archive."""
    defaults = replace(settings.topic_defaults, tiering=True, watched=True)
    for path in directories:
        for name, local in scan_data_directory(path):
            limits = defaults.resolve_watched(name.topic)
            if settings.watch.wants(name.topic) and limits.remote_storage_enable:
                yield replace(_measure_partition(name.topic, local, limits, adopted=True), history=_read_history(local))


def _measure_partition(topic: str, local: LocalPartition, limits: TopicSettings, *, adopted: bool) -> PartitionSizes:
    *closed, active = local.segments
    return PartitionSizes(
        topic=topic,
        closed=tuple((segment.size_bytes, segment.append_ms) for segment in closed),
        index_bytes=sum(_index_bytes(segment.files.path(), segment.base) for segment in closed),
        active_bytes=active.size_bytes,
        settings=limits,
        adopted=adopted,
    )


def _read_history(local: LocalPartition) -> WriteHistory:
    """Describe the appends since the first segment was closed, or else since the first record's timestamp."""
    segments = [segment for segment in local.segments if segment.size_bytes] or local.segments
    first, *later = segments
    counted_segments = later or [first]
    return WriteHistory(
        since_ms=first.append_ms if later else min(first.append_ms, _first_timestamp_ms(first)),
        last_append_ms=segments[-1].append_ms,
        size_bytes=sum(segment.size_bytes for segment in counted_segments),
        records=local.log_end - counted_segments[0].base,
    )


def _first_timestamp_ms(segment: LocalSegment) -> int:
    """Return the timestamp of the segment's first batch, or else the time of its last append."""
    with suppress(FileNotFoundError, CorruptFile), segment.files.path().open("rb") as file:
        if (timestamp_ms := parse_header(file.read(HEADER_BYTES)).max_timestamp_ms) > 0:
            return timestamp_ms
    return segment.append_ms


def _index_bytes(log: Path, base: int) -> int:
    """Return the size of a segment's index and snapshot files."""
    size_bytes = 0
    for suffix in _INDEX_SUFFIXES:
        with suppress(FileNotFoundError):
            size_bytes += log.with_name(segment_file(base, suffix)).stat().st_size
    return size_bytes


def _format_forecast(document: Mapping[str, Any]) -> Iterator[str]:
    currency = document["currency"]
    title = f"costs in {currency}, storage class {document['storage_class']}, without compression"
    yield ", ".join(filter(None, (title, describe_prices(document))))
    for topic in document["topics"]:
        upload = topic["upload"]
        contents = f"{counted(topic['partitions'], 'partition')}, {counted(topic['segments'], 'closed segment')}"
        yield (
            f"{topic['topic']}: {contents},"
            f" {size(topic['stored_bytes'])}: {sum(upload['requests'].values()):,} requests, {money(upload['cost'])};"
            f" {_format_growth(topic)}"
        )
    upload = document["upload"]
    yield (
        f"first upload: {counted(upload['segments'], 'segment')}, {size(upload['bytes'])},"
        f" {sum(upload['requests'].values()):,} requests: {money(upload['cost'])};"
        f" {timedelta(seconds=upload['seconds'])} at {size(document['rate_bytes_s'])} per second"
    )
    if (nodes := document["watch_nodes"]) is not None:
        partial = document["partial"]
        yield (
            f"partial uploads of active segments, with {counted(nodes, 'node')} in watch mode:"
            f" {partial['uploads']:,} per month, {partial['objects']:,} objects: {money(partial['cost'])};"
            " tierd.archive.max.age.ms=-1 avoids them"
        )
    if document["wal"] is not None:
        yield from _format_wal(document["wal"])
    if (rewrites := document["rewrites"]) is not None:
        yield (
            f"merging and compaction, included below: {rewrites['segments_per_month']:,} new segments per month,"
            f" {sum(rewrites['requests'].values()):,} requests: {money(rewrites['requests_cost'])};"
            f" {size(rewrites['stored_bytes'])} of replaced segments stored: {money(rewrites['storage_cost'])}"
        )
    for month in document["months"]:
        share = "" if nodes is None else f", of which {money(month['partial_cost'])} for partial uploads"
        yield (
            f"month {month['month']}: {size(month['stored_bytes'])} stored: {money(month['storage_cost'])},"
            f" requests {money(month['requests_cost'])}, reads {money(month['egress_cost'])}:"
            f" {money(month['cost'])} {currency}{share}"
        )


def _format_wal(wal: Mapping[str, Any]) -> Iterator[str]:
    yield (
        f"write-ahead log every {show_ms(wal['interval_ms'])}, included below: up to {wal['objects_per_month']:,}"
        f" objects per month, {sum(wal['requests'].values()):,} requests: {money(wal['requests_cost'])};"
        f" {size(wal['stored_bytes'])} stored: {money(wal['storage_cost'])}"
    )
    per_day = wal["cost_per_retained_day"]
    yield (
        f"  not included: with versioning or Object Lock, its old versions add {money(30 * per_day)} per month if they"
        f" are kept for 30 days, and {money(360 * per_day)} in month 12 if they are never removed"
    )


def _format_growth(topic: Mapping[str, Any]) -> str:
    partial = topic["partial_uploads_per_month"]
    if topic["bytes_per_day"] is None:
        return (f"up to {partial:,} partial uploads per month; " if partial else "") + _UNKNOWN_RATE
    uploads = f" and {partial:,} partial uploads" if partial else ""
    segments = topic["segments_per_month"]
    return (
        f"{size(topic['bytes_per_day'])} per day, {segments:,} {'segment' if segments == 1 else 'segments'}{uploads}"
        " per month, "
        f"{sum(topic['per_month']['requests'].values()):,} requests: {money(topic['per_month']['cost'])}"
    )
