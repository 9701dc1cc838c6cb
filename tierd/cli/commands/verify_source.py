"""`tierd verify --source`: compares the archive with its Kafka cluster, and prints the report."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from tierd.base.clock import SystemClock, format_timestamp
from tierd.base.text import counted, printable
from tierd.checks.source.comparison import compare_with_source
from tierd.checks.source.inputs import (
    AccessResult,
    CheckRequest,
    GroupResult,
    PartitionResult,
    SourceFinding,
    SourceReport,
    State,
    TopicResult,
)
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.cli.common.output import format_offsets, print_json, progress_bars
from tierd.cli.common.thaw_options import Thaw, print_thaw_hint
from tierd.config.model import Settings
from tierd.kafka_client.admin import TIMEOUT_S, create_admin
from tierd.kafka_client.client_properties import load_connection_properties
from tierd.reader.verify.findings import Verdict, choose_exit_code
from tierd.remote.format.kafka_snapshots import TABLE_NOUNS
from tierd.status.text import size

_MAX_LINE_CHARS = 1000


def verify_source(
    settings: Settings,
    url: str,
    source: str,
    client_config: Path | None,
    request: CheckRequest,
    *,
    as_json: bool,
    thaw: Thaw | None,
) -> int:
    if request.sample_percent < 100 and not request.deep:
        raise click.UsageError("with --source, --sample requires --deep: offsets are always compared in full")
    if request.sample_percent < 100 and thaw is not None:
        raise click.UsageError("with --source, --sample and --thaw cannot be combined: each run takes another sample")
    admin = create_admin(load_connection_properties(client_config, {"bootstrap.servers": source}), TIMEOUT_S)
    if thaw is not None:  # a comparison only reads, and continues after each frozen segment
        with scan_bucket(settings, url) as inventory:
            compare = partial(compare_with_source, inventory, admin, SystemClock(), request, lambda *_: None)
            return thaw.run(inventory.bucket, lambda _: compare())
    with scan_bucket(settings, url) as inventory, progress_bars() as bars:
        task = bars.add_task("verify", total=None, detail="")

        def report_progress(done: int, total: int) -> None:
            bars.update(task, completed=done, total=total)

        report = compare_with_source(inventory, admin, SystemClock(), request, report_progress)
    if as_json:
        print_json({"url": url, "source": source, **_to_document(report, request)})
    else:
        cluster = f"{source} (cluster {report.cluster_id})"
        heading = f"comparing {url} with {cluster} at {format_timestamp(report.started_ms)}"
        click.echo("\n".join(printable(line, _MAX_LINE_CHARS) for line in [heading, *_format_report(report, request)]))
    if not report.is_complete:
        click.echo("incomplete: the budget ran out; raise it, or use --topic or --sample", err=True)
    print_thaw_hint(inventory.bucket)
    return choose_exit_code(report.verdict, is_complete=report.is_complete)


def _to_document(report: SourceReport, request: CheckRequest) -> dict[str, Any]:
    """Return the --json document. End offsets are exclusive."""
    return {
        "archive_id": None if report.archive_id is None else str(report.archive_id),
        "cluster_id": report.cluster_id,
        "started_ms": report.started_ms,
        "deep": request.deep,
        "sample_percent": request.sample_percent,
        "verdict": report.verdict,
        "complete": report.is_complete,
        "requests": report.cost.requests,
        "bytes": report.cost.bytes,
        "wal": report.wal and asdict(report.wal),
        "problems": list(report.problems),
        "notes": list(report.notes),
        "unverified": [item.row() for item in report.unverified],
        "topics": [_to_topic_row(topic) for topic in report.topics],
        "groups": [{"group": group.group, "offsets": group.offsets, **_to_row(group)} for group in report.groups],
        "access": [{"kind": table.kind, "rows": table.rows, **_to_row(table)} for table in report.access],
    }


def _to_topic_row(topic: TopicResult) -> dict[str, Any]:
    return {
        "topic": topic.topic,
        "topic_id": None if topic.topic_id is None else str(topic.topic_id),
        "archived_as": topic.archived_as,
        **_to_row(topic),
        "partitions": [
            {
                "partition": partition.partition,
                "source": partition.source,
                "archive": partition.archive,
                "compared_records": partition.compared_records,
                **_to_row(partition),
            }
            for partition in topic.partitions
        ],
    }


def _to_row(result: TopicResult | PartitionResult | GroupResult | AccessResult) -> dict[str, Any]:
    return {
        "state": result.state,
        "verdict": result.verdict,
        "behind_by": result.behind_by,
        "since_ms": result.since_ms,
        "findings": [asdict(finding) for finding in result.findings],
    }


def _format_report(report: SourceReport, request: CheckRequest) -> Iterator[str]:
    yield from (f"{Verdict.FAILURE}: {problem}" for problem in report.problems)
    for topic in report.topics:
        yield from _format_topic(topic)
    for group in report.groups:
        lines = map(_format_finding, group.findings)
        for line in lines if group.findings else [f"{State.EQUAL}: {counted(group.offsets, 'committed offset')}"]:
            yield f"group {group.group}: {line}"
    for table in report.access:
        for line in map(_format_finding, table.findings) if table.findings else [f"{State.EQUAL}: {table.rows}"]:
            yield f"{TABLE_NOUNS[table.kind]}s: {line}"
    yield from (f"{item.topic}-{item.partition}: {Verdict.WARNING}: {item}" for item in report.unverified)
    yield from (f"note: {note}" for note in report.notes)
    partitions = [partition for topic in report.topics for partition in topic.partitions]
    records = counted(sum(partition.compared_records for partition in partitions), "record")
    if not request.deep:
        scope = "compared by offsets only (--deep compares the records)"
    elif request.sample_percent < 100:
        scope = f"{records} compared, in a sample of {request.sample_percent:g}% of the segments"
    else:
        scope = f"{records} compared"
    counts = f"{_count_states(partitions, 'partition')}; {_count_states(report.groups, 'group')}"
    yield f"{report.verdict}: {counts}; {scope}, {counted(report.cost.requests, 'request')}, {size(report.cost.bytes)}"


def _format_topic(topic: TopicResult) -> Iterator[str]:
    """Yield a line for the topic. Unless that says everything, a line for each finding of a partition follows."""
    findings = topic.all_findings
    partitions = counted(len(topic.partitions), "partition")
    if not findings:
        offsets = sum(stop - start for start, stop in filter(None, (item.source for item in topic.partitions)))
        yield f"{topic.topic}: {State.EQUAL}: {partitions}, {counted(offsets, 'offset')}"
        return
    if topic.archived_as is None and len({(item.state, item.detail) for item in findings}) == 1:
        whole = SourceFinding(
            topic.state, topic.verdict, findings[0].detail, None, None, topic.behind_by, topic.since_ms
        )
        yield f"{topic.topic}: {_format_finding(whole)}"
        return
    yield f"{topic.topic}: {_count_states(topic.partitions, 'partition')}"
    yield from (f"  {topic.topic}: {_format_finding(finding)}" for finding in topic.findings)
    for partition in topic.partitions:
        yield from (f"  {topic.topic}-{partition.partition}: {_format_finding(item)}" for item in partition.findings)


def _format_finding(finding: SourceFinding) -> str:
    state = str(finding.state)
    if finding.behind_by:
        state += f" by {counted(finding.behind_by, 'offset')}"
    if finding.since_ms is not None:
        state += f" since {format_timestamp(finding.since_ms)}"
    offsets = ""
    if finding.start is not None and finding.stop is not None:
        is_single = finding.stop == finding.start + 1
        offsets = f"offset {finding.start}" if is_single else format_offsets(finding.start, finding.stop)
    verdict = "" if finding.verdict is Verdict.OK else finding.verdict
    return ": ".join(filter(None, (verdict, state, offsets, finding.detail)))


def _count_states(results: Sequence[PartitionResult] | Sequence[GroupResult], noun: str) -> str:
    counts = Counter(result.state for result in results)
    by_state = ", ".join(f"{counts[state]} {state}" for state in State if counts[state])
    return f"{counted(len(results), noun)} ({by_state})" if results else f"no {noun}s"
