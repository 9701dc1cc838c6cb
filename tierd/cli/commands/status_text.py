"""The text of `tierd status`: an overview that fits one screen, and the detailed view of partitions."""

import re
import textwrap
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import Any

from tierd.base.text import counted, printable
from tierd.cli.common.output import plain_table
from tierd.config.modes import describe_mode
from tierd.remote.format.views import ClaimState, WaitReason
from tierd.status.document import PartitionRow, ProblemRow, Row
from tierd.status.problems import Cause
from tierd.status.recovery_point import RecoveryText
from tierd.status.retention import describe_deleted_records, summarize_deleted_records
from tierd.status.summary import (
    Summary,
    TopicState,
    TopicSummary,
    Totals,
    describe_deleted_topic,
    omit_repeated,
    rank_state,
)
from tierd.status.text import (
    abbreviate_names,
    age,
    cut_after_word,
    cut_middle,
    format_lag,
    format_wait,
    sanitize,
    shorten,
    size,
)
from tierd.status.wal import WAL_NAME
from tierd.watch.model.excluded_topics import ExcludedTopic, summarize_exclusions

_SCREEN_LINES = 23
"""A 24-line terminal, less the shell's next prompt."""
_SCREEN_COLUMNS = 80
_MIN_MESSAGE_LINES = 10
_MIN_NOTE_LINES = 5
_PROBLEM_SECTION_LINES = 12
_MIN_PROBLEM_LINES = 2
_MAX_WRAPPED_LINES = 5
_MAX_DELETED_TOPICS = 3
_MAX_COMMANDS = 2
_MIN_TEXT_WIDTH = 12
_PROBLEMS = "Problems"
_DELETED_RECORDS = "Deleted records"
_CLAUSE_END = re.compile(r"(?<=[:;,]) ")
_REQUEST_CLAUSE = re.compile(r": (?:\S*/\S*|the request to the bucket failed)(?=: )")
_OPERATION_CLAUSE = re.compile(r": cannot [^:;]*(?=: )")
_TOPIC_COLUMNS = ("topic", "partitions", "local", "remote", "lag", "state")
_OFFSET_COLUMNS = ("log\nstart", "local\nstart", "remote\nend", "log\nend")
_PARTITION_COLUMNS = ("\npartition", *_OFFSET_COLUMNS, "local\nsize", "remote\nsize", "\nlag", "\nwaiting")
_SHORT_REASONS: dict[str, str] = {WaitReason.OPEN_TRANSACTION: "transaction"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    width: int | None
    """The width of the terminal. If None, the overview has 80 columns, and the detailed view is not wrapped."""
    show_internal: bool = False
    topics: Collection[str] = ()
    """The topics of the detailed view. If empty, all topics."""


@dataclass(frozen=True, slots=True)
class _Section:
    title: str | None
    messages: Sequence[str]


def format_overview(summary: Summary, layout: Layout) -> list[str]:
    """Return the verdict, every problem, one line for each topic, and as many notes as fit on the screen."""
    width = layout.width or _SCREEN_COLUMNS
    problems, blocked = (list(map(str, causes.values())) for causes in (summary.problems, summary.blocked))
    problem_lines, is_shortened = _fit_problems(problems, width)
    lines = [*_format_banner(summary, width), *problem_lines]
    lines += ["", *_format_topics(summary, layout, width)]
    commands = format_commands(summary.document["problems"], _MAX_COMMANDS) + _format_lost_command(summary)
    max_lines = max(
        _MIN_MESSAGE_LINES - len(problem_lines), _MIN_NOTE_LINES, _SCREEN_LINES - len(lines) - len(commands)
    )
    is_grouped = any(cause.count for cause in (*summary.problems.values(), *summary.blocked.values()))
    lines += _format_deleted_records(summary, width)  # not counted, so that routine retention displaces no note
    lines += _format_transaction_notes(summary, width)
    sections = _list_sections(summary, problems, blocked)
    lines += _fit_sections(sections, max_lines, width, has_more_detail=is_grouped or is_shortened)
    if problems and len(lines) + len(commands) > _SCREEN_LINES:  # the start has scrolled off the screen
        lines.append(f"{summary.verdict.upper()}: {counted(len(problems), 'problem')}, listed at the top")
    return lines + commands


def _fit_problems(problems: Sequence[str], width: int) -> tuple[list[str], bool]:
    """Return the lines, and whether a problem is shortened. Many problems get fewer lines each, but none is omitted."""
    if not problems:
        return [], False
    section = _Section(_PROBLEMS, problems)
    allowed = min(_MAX_WRAPPED_LINES, max(_MIN_PROBLEM_LINES, _PROBLEM_SECTION_LINES // len(problems)))
    lines, is_shortened = _format_heading(section), False
    for problem in problems:
        wrapped = _wrap_message(section, problem, width)
        is_shortened |= len(wrapped) > allowed
        lines += wrapped if len(wrapped) <= allowed else _shorten_message(section, problem, width, allowed)
    return lines, is_shortened


def _format_deleted_records(summary: Summary, width: int) -> Iterator[str]:
    messages = list(summarize_deleted_records(summary.document["deleted_records"] or ()))
    return _format_section(_Section(_DELETED_RECORDS, messages), width)


def _format_transaction_notes(summary: Summary, width: int | None) -> Iterator[str]:
    """Format the notes on transactions to check.

    They are never omitted or shortened, because acknowledging any other note of their topic ends them too.
    """
    return _format_section(_Section("Transactions to check", summary.transaction_notes), width)


def _format_section(section: _Section, width: int | None) -> Iterator[str]:
    if section.messages:
        yield from _format_heading(section)
    for message in section.messages:
        yield from _wrap_message(section, message, width)


def format_details(summary: Summary, layout: Layout) -> Iterator[str]:
    """Yield the verdict, every problem in full, one line for each partition, and every note in full."""
    problems, blocked = (
        list(_list_findings(causes.values(), layout)) for causes in (summary.problems, summary.blocked)
    )
    yield from _format_banner(summary, layout.width)
    yield from _format_section(_Section(_PROBLEMS, problems), layout.width)
    for topic in _select_topics(summary, layout):
        totals = topic.totals
        sizes = f"local {size(totals.local_bytes)}, remote {size(totals.bucket_bytes)}"
        sizes += f" ({size(totals.logged_bytes)} of it in the {WAL_NAME})" if totals.logged_bytes else ""
        sizes += ", deleted in Kafka" if topic.state is TopicState.DELETED else ""
        yield ""
        yield from _wrap(f"{topic.name}: {counted(totals.partitions, 'partition')}, {sizes}", layout.width)
        yield from _format_partitions(topic.rows, summary, layout.width)
    deleted = [row for row in _list_deleted(summary) if not layout.topics or row["topic"] in layout.topics]
    pending = _Section("Pending deletion", [describe_deleted_topic(row) for row in deleted])
    records = (
        row for row in summary.document["deleted_records"] or () if not layout.topics or row["topic"] in layout.topics
    )
    deleted_records = _Section(_DELETED_RECORDS, list(map(describe_deleted_records, records)))
    yield from _format_transaction_notes(summary, layout.width)
    for section in (pending, deleted_records, *_list_sections(summary, problems, blocked)):
        yield from _format_section(section, layout.width)
    yield from format_commands(
        row for row in summary.document["problems"] if not layout.topics or row["topic"] in layout.topics
    )
    yield from _format_lost_command(summary)


def _format_lost_command(summary: Summary) -> list[str]:
    if (command := summary.document["lost_command"]) is None:
        return []
    return [
        "",
        "Mount or repair each offline disk, and restart tierd.",
        "If they are permanently lost, stop tierd and start it once with:",
        f"  {sanitize(command)}",
    ]


def format_commands(problems: Iterable[ProblemRow], limit: int | None = None) -> list[str]:
    """Return the commands that get records back. They are never wrapped or shortened, so that they can be pasted."""
    commands = list(dict.fromkeys(filter(None, (row["command"] for row in problems))))
    shown = [f"  {sanitize(command)}" for command in commands[:limit]]
    if omitted := len(commands) - len(shown):
        shown.append(f"({omitted} more not shown; --partitions shows everything)")
    return ["", "To get the records back:", *shown] if shown else []


def _format_banner(summary: Summary, width: int | None) -> Iterator[str]:
    yield from _wrap(_format_verdict(summary), width)
    if summary.pause is not None:
        yield from _wrap(summary.pause if width is None else shorten(summary.pause, 2 * width), width)
    if (recovery := summary.recovery) is not None:
        yield from format_recovery(recovery, width)


def format_recovery(text: RecoveryText, width: int | None = None) -> Iterator[str]:
    for indent, line in (("", str(text)), *(("  ", detail) for detail in text.details)):
        yield from _wrap(line if width is None else shorten(line, 2 * width), width, indent)


def _format_verdict(summary: Summary) -> str:
    document = summary.document
    state = "running" if document["running"] else "not serving yet" if document["starting"] else "not running"
    facts = [f"tierd {document['version']}", state]
    if document["claim"] == ClaimState.NONE:
        facts += [f"{summary.mode} mode"] if summary.mode else []  # these modes do not claim the bucket
    elif document["running"] and document["claim"] != ClaimState.HELD:
        facts.append(f"claim {document['claim']}" if document["claim"] else "no bucket")
    if describe_mode(summary.mode).mirrors_cluster:
        facts.insert(2, f"{summary.mode} mode")
    if document["unverified"]:  # their notes may not fit on the screen
        facts.append(counted(len(document["unverified"]), "unverified range"))
    return f"{summary.verdict.upper()}: {', '.join(facts)}"


def _select_topics(summary: Summary, layout: Layout) -> list[TopicSummary]:
    if layout.topics:
        return [topic for topic in summary.topics.values() if topic.name in layout.topics]
    return [topic for topic in summary.topics.values() if layout.show_internal or not topic.is_internal]


def _list_deleted(summary: Summary) -> Sequence[Row]:
    return summary.document["deleted_topics"] or ()


def _format_topics(summary: Summary, layout: Layout, width: int) -> Iterator[str]:
    topics, deleted = _select_topics(summary, layout), _list_deleted(summary)
    topics.sort(key=lambda topic: rank_state(topic.state))
    rows = [[topic.name, *_format_totals(topic.totals), topic.state] for topic in topics]
    rows += [
        [row["topic"], str(row["partitions"]), "-", size(row["remote_bytes"]), "-", "deleting"]
        for row in deleted[:_MAX_DELETED_TOPICS]
    ]
    yield from _format_topic_table(rows, width) if rows else ["no topics"]
    if len(deleted) > _MAX_DELETED_TOPICS:
        yield f"({len(deleted) - _MAX_DELETED_TOPICS} more pending deletion; --partitions lists all)"
    if hidden := len(summary.topics) - len(topics):
        yield f"({counted(hidden, 'internal topic')} hidden; --internal shows all)"


def _format_topic_table(rows: Sequence[Sequence[str]], width: int) -> Iterator[str]:
    """The name and the partition count share a column, so that a long name can extend under the count's heading."""
    table = [_TOPIC_COLUMNS, *([sanitize(name), *cells] for name, *cells in rows)]
    names, counts, *others = (max(map(len, column)) + 2 for column in zip(*table, strict=True))
    shared = min(names + counts - 2, max(_MIN_TEXT_WIDTH + counts, width - sum(others)))
    heading, *body = (
        [cut_middle(name, shared - len(count) - 2).ljust(shared - len(count)) + count, *cells]
        for name, count, *cells in table
    )
    return plain_table(heading, body, range(1, 4), max_width=shared)


def _format_totals(totals: Totals) -> list[str]:
    return [str(totals.partitions), size(totals.local_bytes), size(totals.bucket_bytes), format_lag(totals.lag_ms)]


def _format_partitions(partitions: Sequence[PartitionRow], summary: Summary, width: int | None) -> Iterator[str]:
    rows = []
    for row in partitions:
        offsets = (
            row["partition"],
            row["log_start"],
            row["local_start"],
            row["logged_to"] or row["copied_to"],
            row["log_end"],
        )
        cells = ["-" if offset is None else str(offset) for offset in offsets]
        rows.append([*cells, *_format_totals(Totals.of_partition(row, summary.mode))[1:], ""])
    first, second, *lines = plain_table(_PARTITION_COLUMNS, rows, range(8))
    yield from (first, second)
    for line, row in zip(lines, partitions, strict=True):
        if not (waiting := row["waiting"]):
            yield line
            continue
        complete = f"{line}  {sanitize(format_wait(waiting['reason'], waiting['detail']))}"
        fits = (width is None or len(complete) <= width) and waiting["detail"] != summary.document["outage"]
        yield complete if fits else f"{line}  {_SHORT_REASONS.get(waiting['reason'], waiting['reason'])}"


def _list_findings(causes: Iterable[Cause], layout: Layout) -> Iterator[str]:
    for finding in chain.from_iterable(cause.findings for cause in causes):
        if not layout.topics or finding.topic is None or finding.topic in layout.topics:
            yield str(finding)


def _list_sections(summary: Summary, problems: Sequence[str], blocked: Sequence[str]) -> list[_Section]:
    """Return the sections after the topics, without the messages that *problems* already have."""
    document = summary.document
    excluded = (ExcludedTopic(**row) for row in document["excluded_topics"] or () if row["reason"] != "internal")
    shown = [*problems, *blocked, *summary.transaction_notes]
    notes = [*omit_repeated(summary.notes, shown), *summarize_exclusions(excluded)]
    return [
        _Section("Blocked uploads", blocked),
        _Section("Nodes", list(format_fleet({**document, "fleet_error": summary.fleet_error}, [*problems, *notes]))),
        _Section(None, [f"note: {note}" for note in notes]),
    ]


def _fit_sections(sections: Sequence[_Section], max_lines: int, width: int, *, has_more_detail: bool) -> list[str]:
    """Return at most *max_lines* lines. The sections take turns, so that a long one does not crowd out the others."""
    sections = [section for section in sections if section.messages]
    shown: list[list[str]] = [[] for _ in sections]
    left, omitted, is_shortened = max_lines - 1, sum(len(section.messages) for section in sections), False
    for messages in zip_longest(*(section.messages[:max_lines] for section in sections)):
        for section, lines, message in zip(sections, shown, messages, strict=True):
            heading = [] if lines else _format_heading(section)
            if message is None or (allowed := min(_MAX_WRAPPED_LINES, left - len(heading))) <= 0:
                continue
            wrapped = _wrap_message(section, message, width)
            if len(wrapped) > allowed:
                wrapped, is_shortened = _shorten_message(section, message, width, allowed), True
            lines += [*heading, *wrapped]
            left -= len(heading) + len(wrapped)
            omitted -= 1
    result = list(chain.from_iterable(shown))
    if omitted:
        result.append(f"({omitted} more not shown; --partitions shows everything)")
    elif is_shortened or has_more_detail:
        result.append("(--partitions or --topic NAME shows every message in full)")
    return result


def _shorten_message(section: _Section, message: str, width: int, max_lines: int) -> list[str]:
    """Fit a message into *max_lines*. Its cause comes last, so the clauses that lead up to it are dropped first."""
    text = abbreviate_names(sanitize(message))
    for clause in (_REQUEST_CLAUSE, _OPERATION_CLAUSE) if max_lines <= 2 else (_REQUEST_CLAUSE,):
        if len(_wrap_message(section, text, width)) > max_lines:
            text = clause.sub("", text)
    lines = _wrap_message(section, text, width)
    if len(lines) <= max_lines:
        return lines
    last = f"{lines[max_lines - 1]} {lines[max_lines].lstrip()}"
    return [*lines[: max_lines - 1], f"{cut_after_word(last, width - 4)} ..."]


def _format_heading(section: _Section) -> list[str]:
    return [""] if section.title is None else ["", f"{section.title}:"]


def _wrap_message(section: _Section, message: str, width: int | None) -> list[str]:
    return _wrap(message, width, "" if section.title is None else "  ")


def _wrap(text: str, width: int | None, indent: str = "") -> list[str]:
    """Break lines between clauses where possible, so that a search for a phrase still finds it."""
    text = sanitize(text)
    if width is None:
        return [indent + text]
    wrapper = textwrap.TextWrapper(width, subsequent_indent=f"{indent}  ", break_on_hyphens=False)
    first, *clauses = _CLAUSE_END.split(text)
    lines = wrapper.wrap(indent + first) or [""]
    for clause in clauses:
        joined, alone = f"{lines[-1]} {clause}", f"{indent}  {clause}"
        if len(joined) <= width:
            lines[-1] = joined
        elif len(alone) <= width:
            lines.append(alone)
        else:
            lines[-1:] = wrapper.wrap(joined)
    return lines


# --- Formats the watch mode instances for `tierd status`, with or without --remote.
_MAX_LISTED_PARTITIONS = 4  # per node; --json lists all
_MAX_PROBLEMS, _MAX_PROBLEM_CHARS = 50, 4_000
_PROBLEM_SEPARATOR = re.compile(r"; (?=[\w./-]+: |\d+ |topic |cannot )")
"""A report joins its problems with semicolons, which also precede remedies. A problem starts with its subject."""


def format_fleet(document: Mapping[str, Any], shown: Sequence[str] = ()) -> Iterator[str]:
    """Yield the nodes in a status document with their problems, and advice if some have stopped reporting.

    Problems that are part of a message in *shown* are only counted.
    """
    nodes = document.get("fleet") or ()
    for node in nodes:
        problems = _PROBLEM_SEPARATOR.split(node["trouble"]) if node.get("trouble") else []
        new = [problem for problem in problems if not any(problem in text for text in shown)]
        yield _format_node(node, has_wal=document.get("wal") is not None) + (
            "; see also the problems and notes" if len(new) < len(problems) else ""
        )
        stopped = (item for item in node.get("stopped_topics", ()) if item["reason"] not in (node["trouble"] or ""))
        new += (f"topic {item['topic']} is no longer archived or expired ({item['reason']})" for item in stopped)
        yield from _format_problems(new)
    for node in document.get("unreadable_nodes") or ():
        yield f"node {node['node']}: archive lag unknown; cannot read its report: {printable(node['error'])}"
    if error := document.get("fleet_error"):
        yield f"cannot read the reports of other nodes: {printable(error)}"
    if any(node.get("stale") for node in nodes):
        yield (
            "a report is stale if its tierd is stopped or cannot write to the bucket, or if a clock is wrong; "
            "if the broker was removed from the cluster, delete tierd/nodes/<node id>.json from the bucket"
        )


def _format_node(node: Mapping[str, Any], *, has_wal: bool) -> str:
    if "report_age_ms" not in node:
        return f"node {node['node']} on {printable(node['host'])}: restart the daemon to see its archive lag"
    age_ms = node["report_age_ms"]
    written = f"{age(-age_ms)} in the future" if node["stale"] and age_ms < 0 else f"{age(age_ms)} ago"
    if node["stale"]:
        written = f"STALE, last report {written}"
    lag_scope = " in segments, without the write-ahead log" if has_wal and node["archive_lag_ms"] else ""
    details = [_format_lag(node) + lag_scope, _format_node_partitions(node)]
    if node["waiting_segments"]:
        oldest = age(node["written_ms"] + age_ms - node["oldest_waiting_ms"] if node["oldest_waiting_ms"] else None)
        segments = counted(node["waiting_segments"], "segment")
        details.append(f"{segments} waiting ({size(node['waiting_bytes'])}, oldest {oldest})")
    return f"node {node['node']} on {printable(node['host'])}, {written}: {'; '.join(details)}"


def _format_problems(problems: Sequence[str]) -> Iterator[str]:
    yield from (f"  {printable(problem, _MAX_PROBLEM_CHARS)}" for problem in problems[:_MAX_PROBLEMS])
    if len(problems) > _MAX_PROBLEMS:
        yield f"  and {len(problems) - _MAX_PROBLEMS} more; --json lists all"


def _format_lag(node: Mapping[str, Any]) -> str:
    lag_ms = node["archive_lag_ms"]
    if node["superseded"]:
        return "other nodes have taken over its partitions"
    if lag_ms is None:
        return "archive lag unknown"
    if node["stale"]:
        return f"archive lag up to {age(lag_ms)}"
    return "no archive lag" if node["unarchived_since_ms"] is None else f"archive lag {age(lag_ms)}"


def _format_node_partitions(node: Mapping[str, Any]) -> str:
    if "owns" not in node or node.get("mirror"):
        return counted(node["partitions"], "partition" if node.get("mirror") else "non-empty partition")
    more = len(node["owns"]) - _MAX_LISTED_PARTITIONS
    owned = printable(", ".join(node["owns"][:_MAX_LISTED_PARTITIONS])) or "nothing"
    return f"owns {owned} and {more} more" if more > 0 else f"owns {owned}"
