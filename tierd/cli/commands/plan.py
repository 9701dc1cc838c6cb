"""`tierd plan`: estimates the cost of tiering the data directories of tierd or Kafka."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from tierd.base.errors import UsageError
from tierd.base.text import counted
from tierd.cli.common.options import READABLE_PATH, config_option, json_option, pass_options, set_option
from tierd.cli.common.output import money, print_json, size
from tierd.cli.common.parameter_types import SizeType
from tierd.config.load import CommandLineOptions, load
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.config.topic_settings import MIB
from tierd.daemon.offline.state_reader import data_dirs_of, read_registry, require_directories, scan_data_directory
from tierd.storage.format.file_names import Suffix, segment_file
from tierd.tiering.admin.cost_forecast import Assumptions, PartitionSizes, forecast_costs

_INDEX_SUFFIXES = (Suffix.INDEX, Suffix.TIME_INDEX, Suffix.TXN_INDEX, Suffix.SNAPSHOT)


@click.command("plan", epilog="Example: tierd plan --data kafka-logs --per-day 50GiB")
@config_option
@click.option("--data", metavar="DIR", type=READABLE_PATH, multiple=True, help="Data directory; may be repeated.")
@click.option("--state", metavar="DIR", type=READABLE_PATH, help="State directory. Default: <data>.tierd.")
@pass_options
@set_option
@click.option("--rate", metavar="SIZE", type=SizeType(1), default=100 * MIB, help="Upload rate/s. Default: 100MiB.")
@click.option("--per-day", metavar="SIZE", type=SizeType(), help="Bytes produced per day. Default: as in the logs.")
@click.option("--read-per-day", metavar="SIZE", type=SizeType(), default=0, help="Remote reads per day. Default: 0.")
@json_option
def plan(options: CommandLineOptions, rate: int, per_day: int | None, read_per_day: int, as_json: bool) -> int:
    """Estimate the time and cost of uploading all closed segments, and the monthly cost from then on.

    --data may name the log directories of tierd or of Kafka. They are only read, and no bucket is accessed. Prices come
    from the prices.* settings.
    """
    settings = load(options)
    partitions = list(_tiered_partitions(settings))
    if not partitions:
        raise UsageError(f"no partitions to copy in {', '.join(map(str, settings.data_dirs)) or 'any data directory'}")
    assumptions = Assumptions(rate_bytes_s=rate, bytes_per_day=per_day, read_per_day=read_per_day)
    document = forecast_costs(settings.prices, settings.remote, partitions, assumptions)
    if as_json:
        print_json(document)
    else:
        for line in _format_forecast(document):
            click.echo(line)
    return 0


def _tiered_partitions(settings: Settings) -> Iterator[PartitionSizes]:
    """Yield the partitions that would be tiered."""
    require_directories(data_dirs_of(settings))
    topics, _ = read_registry(settings.state_dir / REGISTRY)
    registered = {row.name: row for row in topics}
    defaults = replace(settings.topic_defaults, tiering=True)
    for path in data_dirs_of(settings):
        for name, local in scan_data_directory(path):
            row = registered.get(name.topic)
            adopted = row is None or row.adopted
            limits = defaults.resolve(name.topic, row.config if row else {}, adopted=adopted)
            if name.topic in LOCAL_ONLY_TOPICS or not limits.remote_storage_enable:
                continue
            *closed, active = local.segments
            yield PartitionSizes(
                topic=name.topic,
                closed=tuple((segment.size_bytes, segment.append_ms) for segment in closed),
                index_bytes=sum(_index_bytes(segment.files.path(), segment.base) for segment in closed),
                active_bytes=active.size_bytes,
                settings=limits,
                adopted=adopted,
            )


def _index_bytes(log: Path, base: int) -> int:
    """Return the size of a segment's index and snapshot files."""
    size_bytes = 0
    for suffix in _INDEX_SUFFIXES:
        with suppress(FileNotFoundError):
            size_bytes += log.with_name(segment_file(base, suffix)).stat().st_size
    return size_bytes


def _format_forecast(document: Mapping[str, Any]) -> Iterator[str]:
    currency = document["currency"]
    yield f"costs in {currency}, storage class {document['storage_class']}, without compression"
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
    for month in document["months"]:
        yield (
            f"month {month['month']}: {size(month['stored_bytes'])} stored: {money(month['storage_cost'])},"
            f" requests {money(month['requests_cost'])}, reads {money(month['egress_cost'])}:"
            f" {money(month['cost'])} {currency}"
        )


def _format_growth(topic: Mapping[str, Any]) -> str:
    if topic["bytes_per_day"] is None:
        return "the write rate is unknown: pass --per-day"
    segments = topic["segments_per_month"]
    return (
        f"{size(topic['bytes_per_day'])} per day, {segments:,} {'segment' if segments == 1 else 'segments'} per month, "
        f"{sum(topic['per_month']['requests'].values()):,} requests: {money(topic['per_month']['cost'])}"
    )
