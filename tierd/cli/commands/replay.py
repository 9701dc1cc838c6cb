"""`tierd replay`: produces archived records into a running cluster."""

from collections.abc import Iterator
from dataclasses import asdict, replace
from itertools import groupby
from typing import Any

import click

from tierd.api import Archive
from tierd.archive.records.reader import RecordReader
from tierd.archive.records.selection import Selection
from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.base.exit_codes import Exit
from tierd.base.text import counted
from tierd.cli.common.options import PATH, dry_run_option, json_option
from tierd.cli.common.output import print_json, progress_bars, size
from tierd.cli.common.parameter_types import BrokerListType, ByteRateType, DurationType, GivenTime, RateType
from tierd.cli.common.read_notes import print_message, print_not_covered
from tierd.cli.common.record_options import archive_options, selection_options
from tierd.config.times import parse_time_ms
from tierd.config.topic_names import find_name_error
from tierd.config.topic_precedence import is_internal
from tierd.kafka_client.client_properties import load_properties
from tierd.remote.status.failures import printable
from tierd.tools.replay.group_offsets import GroupOutcome, GroupResult
from tierd.tools.replay.record_checker import ALTERATIONS
from tierd.tools.replay.replayer import Replayer, ReplayRequest, ReplayResult
from tierd.tools.replay.source_policy import default_target
from tierd.tools.replay.source_resolver import resolve_source
from tierd.tools.replay.target_cluster import TargetCluster

_MAX_TIMEOUT_MS = 1_800_000
_GROUP_OUTCOMES = {
    GroupOutcome.SET: "set",
    GroupOutcome.UNCHANGED: "already set",
    GroupOutcome.KEPT: "kept, because the group has other offsets; --overwrite-offsets replaces them",
    GroupOutcome.ACTIVE: "not set, because the group has members; stop them and repeat the command",
    GroupOutcome.INCOMPLETE: "not set, because the replay stopped at missing records before them",
    GroupOutcome.FAILED: "not set",
}


@click.command(epilog="Example: tierd replay orders -c tierd.toml --bootstrap kafka:9092")
@click.argument("topic")
@click.option("--bootstrap", "servers", metavar="HOST:PORT", type=BrokerListType(), required=True,
              help="Brokers of the target, with commas.")  # fmt: skip
@click.option("--to-topic", metavar="NAME", help="Target topic; created if needed. Default: TOPIC without an id.")
@selection_options
@click.option("--append", is_flag=True, help="Add to a target that has other records.")
@click.option("--skip-missing", is_flag=True, help="Continue after records that cannot be read; still exits with 1.")
@click.option("--groups", "all_groups", is_flag=True, help="Translate and commit the archived consumer group offsets.")
@click.option("--group", "groups", metavar="NAME", multiple=True, help="Like --groups, for one group; may be repeated.")
@click.option("--overwrite-offsets", is_flag=True, help="Replace offsets that the groups have in the target.")
@click.option("--rate", metavar="N", type=RateType(), help="Maximum records per second.")
@click.option("--bandwidth", metavar="BYTES", type=ByteRateType(1), help="Maximum bytes per second, such as 10MiB.")
@click.option(
    "--client-config",
    "properties_file",
    metavar="FILE",
    type=PATH,
    help="Client properties (librdkafka or Java): TLS, SASL.",
)
@click.option("-X", "properties", metavar="NAME=VALUE", multiple=True, help="Set a client property; may be repeated.")
@click.option(
    "--progress-topic",
    metavar="NAME",
    default="tierd-replay-progress",
    help="Topic in the target that stores the progress. Default: tierd-replay-progress.",
)
@click.option(
    "--timeout",
    "timeout_ms",
    metavar="DURATION",
    type=DurationType(1, _MAX_TIMEOUT_MS),
    default="15s",
    help="How long to wait for a response from the target. Default: 15s.",
)
@dry_run_option
@json_option
@archive_options
def replay(archive: Archive, /, *, topic: str, selection: Selection, as_json: bool, **values: Any) -> int:
    """Produce archived records into a running Kafka cluster or tierd.

    Records keep their partition, order, key, headers and timestamp. Repeating the command resumes it, without
    duplicates for read_committed consumers.
    """
    request, clock = _build_request(topic, selection, values), SystemClock()
    servers = [f"{server.scheme}://{server}" if server.scheme else str(server) for server in values["servers"]]
    properties = load_properties(values["properties_file"], values["properties"], _warn)
    cluster = TargetCluster(",".join(servers), properties, values["timeout_ms"] / 1000, clock)
    if values["to_topic"] is None:  # the options are validated before the bucket is read
        request = _build_request(topic, selection, values | {"to_topic": default_target(archive.reader.topic(topic))})
    request = replace(request, topic=resolve_source(archive.reader, cluster, request, _warn))
    with progress_bars() as bars:
        task = bars.add_task("checking" if request.dry_run else "replaying", total=None, detail="")

        def show(reader: RecordReader, result: ReplayResult) -> None:
            detail = counted(result.partition_records.total(), "record")
            bars.update(task, completed=reader.done_bytes, total=reader.total_bytes, detail=detail)

        result = Replayer(archive.reader, cluster, request, clock, _warn, show).run()
    print_not_covered(result.not_covered)
    for line in _problems(request, result):
        print_message("tierd", line)
    if as_json:
        print_json(_document(request, result))
    else:
        click.echo("\n".join(_summary(request, result)))
    return Exit.DONE if result.is_complete else Exit.FAILED


def _build_request(topic: str, selection: Selection, values: dict[str, Any]) -> ReplayRequest:
    target = topic if values["to_topic"] is None else values["to_topic"]
    for option, name in (("--to-topic", target), ("--progress-topic", values["progress_topic"])):
        if error := find_name_error(name) or (is_internal(name) and f"{name} is an internal topic"):
            raise UsageError(f"{printable(error)}; choose another name with {option}")
    if target == values["progress_topic"]:
        raise UsageError(f"{target} is the progress topic; choose another name with --to-topic")
    groups = values["groups"] if values["groups"] or values["all_groups"] else None
    if values["overwrite_offsets"] and groups is None:
        raise UsageError("--overwrite-offsets requires --groups or --group")
    return ReplayRequest(
        topic=topic,
        selection=selection,
        has_relative_time=any(map(_is_relative, (selection.since_ms, selection.until_ms))),
        target=target,
        progress_topic=values["progress_topic"],
        append=values["append"],
        skip_missing=values["skip_missing"],
        dry_run=values["dry_run"],
        records_per_s=values["rate"],
        bytes_per_s=values["bandwidth"],
        groups=groups,
        overwrite_offsets=values["overwrite_offsets"],
    )


def _is_relative(time_ms: int | None) -> bool:
    return isinstance(time_ms, GivenTime) and parse_time_ms(time_ms.text, now_ms=0) != time_ms


def _warn(text: str) -> None:
    print_message("note", text)


def _problems(request: ReplayRequest, result: ReplayResult) -> Iterator[str]:
    yield from map(str, result.missing)
    if result.missing and not request.skip_missing:
        yield "the replay is incomplete; a partition ends at its first missing record unless --skip-missing is given"
    for kind, description in ALTERATIONS.items():
        if result.altered[kind]:
            yield f"{counted(result.altered[kind], 'record has', 'records have')} {description}"
    for item in result.groups:
        if item.source.lowered is not None:
            yield str(item.source.lowered)
        if item.translation is not None and not item.translation.is_exact:
            yield (
                f"group {item.source.group} may read records of {request.target}-{item.source.partition} again: "
                "another producer wrote between the replayed records, or the archive has changed since"
            )


def _summary(request: ReplayRequest, result: ReplayResult) -> Iterator[str]:
    if result.created is not None:
        partitions = counted(result.created.partitions, "partition")
        yield f"{'would create' if request.dry_run else 'created'} topic {request.target} with {partitions}"
    records = f"{counted(result.partition_records.total(), 'record')} ({size(result.size_bytes)})"
    earlier = f", after {result.earlier_records} in earlier runs" if result.earlier_records else ""
    yield f"{'would replay' if request.dry_run else 'replayed'} {records} into {request.target}{earlier}"
    ordered = sorted(result.groups, key=_group_line)
    for (group, outcome, error), items in groupby(ordered, _group_line):
        text = "would be set" if request.dry_run and outcome is GroupOutcome.SET else _GROUP_OUTCOMES[outcome]
        yield f"group {printable(group)}: {counted(len(list(items)), 'offset')} {text}" + (error and f": {error}")


def _group_line(item: GroupResult) -> tuple[str, GroupOutcome, str]:
    return item.source.group, item.outcome, item.error or ""


def _document(request: ReplayRequest, result: ReplayResult) -> dict[str, Any]:
    return {
        "topic": request.topic,
        "target": request.target,
        "dry_run": request.dry_run,
        "complete": result.is_complete,
        "created": result.created is not None,
        "transactional_id": result.key.transactional_id,
        "since_ms": request.selection.since_ms,
        "until_ms": request.selection.until_ms,
        "records": result.partition_records.total(),
        "bytes": result.size_bytes,
        "earlier_records": result.earlier_records,
        "altered": {kind.value: result.altered[kind] for kind in ALTERATIONS},
        "missing": [asdict(missing) for missing in result.missing],
        "not_covered": list(map(asdict, result.not_covered)),
        "groups": [
            {
                "group": item.source.group,
                "partition": item.source.partition,
                "source_offset": (item.source.lowered.committed if item.source.lowered else item.source.offset),
                "lowered": item.source.lowered and asdict(item.source.lowered),
                "target_offset": item.translation and item.translation.offset,
                "exact": item.translation and item.translation.is_exact and not item.source.lowered,
                "existing_offset": item.existing,
                "outcome": item.outcome,
                "error": item.error,
            }
            for item in result.groups
        ],
    }
