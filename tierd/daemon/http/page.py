"""Renders the status page from a snapshot. Its size is bounded whatever the number of partitions and problems."""

import base64
import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from html import escape
from importlib.resources import files
from itertools import islice
from typing import Any, Self
from urllib.parse import urlencode

from tierd.base.text import counted
from tierd.config.modes import describe_mode
from tierd.remote.format.views import ClaimState, WaitReason
from tierd.status.document import DirectoryRow, PartitionRow, Row
from tierd.status.problems import Cause
from tierd.status.recovery_point import RecoveryText
from tierd.status.retention import summarize_deleted_records
from tierd.status.summary import (
    Location,
    OffsetRange,
    Summary,
    TopicState,
    TopicSummary,
    Totals,
    Verdict,
    describe_deleted_topic,
    find_offset_ranges,
    omit_repeated,
    rank_state,
)
from tierd.status.text import age, describe_prices, format_lag, format_time, format_wait, money, sanitize, shorten, size
from tierd.status.wal import WAL_NAME

# --- Builds HTML in which all text is escaped unless it is `Html` already.
_PLAIN = re.compile(r"[a-z0-9 .,:KMGTB-]{1,100}")
"""Numbers, sizes and labels, which are most of the page and need no further check."""
_VOID_ELEMENTS = frozenset({"meta", "link", "input"})


class Html(str):
    """Markup that is safe to send. Only constants and this module may create it."""

    __slots__ = ()


def join(*children: str | None) -> Html:
    """Concatenate markup and text. Secrets in the text are masked, and None is skipped."""
    return Html("".join(child if isinstance(child, Html) else _escape_text(child) for child in children if child))


def _escape_text(text: str) -> str:
    return text if _PLAIN.fullmatch(text) else escape(sanitize(text))


def tag(element: str, /, *children: str | None, **attributes: str | None) -> Html:
    """Return an element. In attribute names, a trailing underscore is dropped and the others become hyphens."""
    pairs = "".join(
        f' {name.rstrip("_").replace("_", "-")}="{escape(value)}"'
        for name, value in attributes.items()
        if value is not None
    )
    return Html(
        f"<{element}{pairs}>" if element in _VOID_ELEMENTS else f"<{element}{pairs}>{join(*children)}</{element}>"
    )


# --- The sections of the page.
_STYLE = Html(files(__package__).joinpath("style.css").read_text())
CONTENT_SECURITY_POLICY = (
    f"default-src 'none'; style-src 'sha256-{base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()}'; "
    "img-src data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
)
_RELOAD_S = 30
_MAX_MESSAGES = 10
_MAX_MESSAGE_CHARS = 1_000
_PIN_SPACE_KEYS = ("sole_copy_bytes", "free_bytes")
_COMMAND = re.compile(r"`(tierd [^`]*)`")
_VERDICTS = {
    Verdict.OK: ("OK", "The health check finds no problems."),
    Verdict.DEGRADED: ("Degraded", "tierd is running, but something needs attention."),
    Verdict.FAILING: ("Failing", "No new records are accepted."),
    Verdict.UNKNOWN: ("Unknown", "A part of the status could not be obtained."),
    Verdict.STOPPED: ("Stopped", "tierd is not running."),
}


def render_page(snapshot: Snapshot, view: View) -> str:
    summary = snapshot.summary
    document = summary.document
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", http_equiv="refresh", content=str(_RELOAD_S)),
        tag("link", rel="icon", href="data:,"),
        tag("title", f"tierd: {_VERDICTS[summary.verdict][0]}"),
        tag("style", _STYLE),
    )
    facts = [f"version {document['version']}", f"{summary.mode} mode"]
    if describe_mode(summary.mode).owns_logs and document["claim"] != ClaimState.HELD:
        facts.append(f"claim {document['claim']}" if document["claim"] else "no bucket")
    if cluster_id := (document["source"] or {}).get("cluster_id"):
        facts.append(f"source cluster {shorten(cluster_id, 64)}")
    header = tag(
        "header",
        tag("h1", tag("a", "tierd", href=View().link())),
        tag("p", " · ".join(facts)),
        tag("p", f"as of {format_time(snapshot.taken_ms)}"),
    )
    deleted = document["deleted_topics"] or ()
    shown = [cause.findings[0].detail for cause in (*summary.problems.values(), *summary.blocked.values())]
    notes = [*omit_repeated(summary.notes, shown), *snapshot.exclusions]
    main = tag(
        "main",
        _render_verdict(summary),
        tag("dl", *_render_tiles(snapshot), class_="tiles"),
        render_partitions(summary, view) if view.topic else render_topics(summary, view),
        _render_nodes(summary),
        _render_section("Pending deletion", _render_messages(map(describe_deleted_topic, deleted), len(deleted))),
        _render_deleted_records(summary, view),
        _render_section("Notes", _render_messages(notes, len(notes))),
        _render_directories(summary),
    )
    links = tag("footer", tag("a", "Health check", href="health"), tag("a", "Metrics", href="metrics"))
    return f"<!DOCTYPE html>{tag('html', head, tag('body', PATTERNS, header, main, links), lang='en')}"


def _render_deleted_records(summary: Summary, view: View) -> Html | None:
    rows = [row for row in summary.document["deleted_records"] or () if not view.topic or row["topic"] == view.topic]
    messages = list(summarize_deleted_records(rows))
    return _render_section("Deleted records", _render_messages(messages, len(messages)))


def _render_section(title: str, *content: Html | None) -> Html | None:
    return tag("section", tag("header", tag("h2", title)), *content) if any(content) else None


def _render_messages(messages: Iterable[str], count: int) -> Html | None:
    """Return a list of the first few of *count* messages."""
    items = [
        tag("li", message if isinstance(message, Html) else _render_text(message))
        for message in islice(messages, _MAX_MESSAGES)
    ]
    if count > len(items):
        items.append(tag("li", f"{count - len(items):,} more; run ", tag("code", "tierd status --partitions")))
    return tag("ul", *items, class_="messages") if items else None


def _render_text(message: str) -> Html:
    """Return a message of bounded length, with the commands between backquotes as code."""
    parts = _COMMAND.split(shorten(message, _MAX_MESSAGE_CHARS))
    return join(*(tag("code", part) if number % 2 else part for number, part in enumerate(parts)))


def _render_verdict(summary: Summary) -> Html:
    name, meaning = _VERDICTS[summary.verdict]
    document, unknown_nodes = summary.document, None
    stale = sum(node["stale"] and not node["superseded"] for node in document["fleet"] or ())
    if count := stale + len(document["unreadable_nodes"] or ()):
        unknown_nodes = tag(
            "strong", f"{counted(count, 'watch mode node has', 'watch mode nodes have')} no current report."
        )
    elif summary.fleet_error:
        unknown_nodes = tag("strong", "The reports of other nodes cannot be read.")
    pause = tag("strong", shorten(summary.pause, _MAX_MESSAGE_CHARS)) if summary.pause else None
    is_ok = summary.verdict is Verdict.OK
    problems, blocked = (
        _render_messages(map(_render_cause, causes.values()), len(causes))
        for causes in (summary.problems, summary.blocked)
    )
    return tag(
        "section",
        tag("header", tag("h2", name), None if pause and is_ok else tag("p", meaning), pause, unknown_nodes),
        problems,
        blocked and join(tag("h3", "Blocked uploads"), blocked),
        class_=f"verdict {'blocked' if pause and is_ok else summary.verdict}",
    )


def _render_cause(cause: Cause) -> Html:
    first = cause.findings[0]
    where = first.where
    if where is not None and first.topic is not None:
        where = tag("a", where, href=View(topic=first.topic).link())
    place = where and join(cause.count and f"{cause.count}, such as ", where, ": ")
    return join(place and tag("strong", place), _render_text(first.detail))


def _render_tiles(snapshot: Snapshot) -> Iterator[Html]:
    summary = snapshot.summary
    totals, directories = summary.totals, summary.document["directories"]
    if (recovery := summary.recovery) is not None:
        yield _render_recovery(recovery)
    yield _render_tile("Archive lag", format_lag(totals.lag_ms), _explain_lag(totals))
    if describe_mode(summary.mode).reads_broker_files:
        spaces = summary.document["pin_space"] or ()
        held, free = (sum(space[key] for space in spaces) if spaces else None for key in _PIN_SPACE_KEYS)
        yield _render_tile("Disk held by pins", size(held), f"{size(free)} free" if spaces else "not known yet")
    else:
        least = min((row["free_bytes"] for row in directories if row["free_bytes"] is not None), default=None)
        free_text = f"{size(least)} free{' on the fullest disk' if len(directories) > 1 else ''}"
        yield _render_tile("On local disk", size(totals.local_bytes), free_text)
    yield _render_tile("In the bucket", size(totals.bucket_bytes), _explain_bucket_size(summary))
    if (cost := snapshot.cost) is None:
        yield _render_tile("Estimated cost", "-", "not available")
        return
    storage, currency = cost["total"]["storage_cost_per_month"], cost["currency"]
    usage = _format_cost(cost["total"]["requests_cost"] + cost["total"]["egress_cost"], currency)
    prices = "" if describe_prices(cost) is None else " (AWS prices)"
    if describe_mode(summary.mode).writes_bucket:
        detail = f"storage per month{prices}; requests and traffic this month: {usage}"
        title = "Estimated cost" if describe_mode(summary.mode).owns_logs else "Estimated cost of this node"
        yield _render_tile(title, _format_cost(storage, currency), detail)
    else:
        yield _render_tile("Estimated cost", usage, f"requests and traffic this month{prices}")


def _render_recovery(text: RecoveryText) -> Html:
    figure = tag("dd", text.figure, tag("small", _render_text(text.meaning)))
    details = tag("dd", *(tag("p", _render_text(detail)) for detail in text.details), class_="details")
    style = "recovery doubtful" if text.is_doubtful else "recovery"
    return tag("div", tag("dt", "Recovery point"), figure, details if text.details else None, class_=style)


def _format_cost(amount: float, currency: str) -> str:
    return f"< 0.01 {currency}" if 0 < amount < 0.01 else f"{money(amount)} {currency}"


def _explain_lag(totals: Totals) -> str:
    if totals.lag_ms is None:
        return "not known" if totals.is_tiered else "no topic is archived"
    if totals.lag_ms == 0:
        return "nothing is waiting for upload"
    if totals.has_unknown_lag:
        return "at least; not known for some partitions"
    return "oldest record that is not in the bucket"


def _explain_bucket_size(summary: Summary) -> str:
    totals = summary.totals
    if totals.remote_bytes is None:
        return "not known"
    has_gaps = any(row["remote_gaps"] for row in summary.document["partitions"])
    segments = "uploaded segments, including lost ones" if has_gaps else "uploaded segments"
    return f"{segments}, and {size(totals.logged_bytes)} in the {WAL_NAME}" if totals.logged_bytes else segments


def _render_tile(title: str, value: str, detail: str) -> Html:
    return tag("div", tag("dt", title), tag("dd", value, tag("small", detail)))


def _render_plain_table(name: str, wide: str, numbers: Sequence[str], rows: Sequence[Html]) -> Html | None:
    titles = (tag("th", title, class_="number") for title in numbers)
    head = tag("tr", tag("th", name), tag("th", wide), *titles, tag("th", "State"))
    return tag("table", tag("thead", head), tag("tbody", *rows)) if rows else None


def _render_nodes(summary: Summary) -> Html | None:
    document = summary.document
    nodes = sorted(document["fleet"] or (), key=lambda node: not (node["stale"] or node["trouble"]))
    messages = [
        f"node {node['node']}: archive lag unknown; cannot read its report: {node['error']}"
        for node in document["unreadable_nodes"] or ()
    ]
    if error := summary.fleet_error:
        messages.insert(0, f"cannot read the reports of other nodes: {error}")
    if len(nodes) > PAGE_ROWS:
        messages.insert(0, f"{counted(len(nodes) - PAGE_ROWS, 'node is', 'nodes are')} not shown; run `tierd status`")
    rows = [_render_node(node) for node in nodes[:PAGE_ROWS]]
    table = _render_plain_table("Node", "Host", ("Partitions", "Backlog", "Lag", "Last report"), rows)
    return _render_section("Watch mode nodes", table, _render_messages(messages, len(messages)))


def _render_node(node: Row) -> Html:
    lag_ms, age_ms = node["archive_lag_ms"], node["report_age_ms"]
    if node["superseded"]:
        state = render_state("taken over", "untiered")
    elif node["stale"]:
        state = render_state("stale", "problem")
    elif node["trouble"]:
        state = render_state("warning", "blocked")
    else:
        state = render_state("unknown" if lag_ms is None else "ok")
    trouble = node["trouble"] and tag("small", shorten(node["trouble"], _MAX_MESSAGE_CHARS))
    return tag(
        "tr",
        tag("th", f"node {node['node']}", scope="row"),
        tag("td", shorten(node["host"], 255), trouble, class_="wide"),
        render_number(f"{node['partitions']:,}", "Partitions"),
        render_number(size(node["waiting_bytes"]), "Backlog"),
        render_number(f"up to {age(lag_ms)}" if node["stale"] and lag_ms is not None else format_lag(lag_ms), "Lag"),
        render_number("in the future" if node["stale"] and age_ms < 0 else f"{age(age_ms)} ago", "Last report"),
        state,
    )


def _render_directories(summary: Summary) -> Html | None:
    if describe_mode(summary.mode).reads_broker_files:
        rows = [_render_log_directory(space) for space in summary.document["pin_space"] or ()]
        table = _render_plain_table("Kafka's log directory", "Forecast", ("Held by pins", "Free"), rows)
    else:
        rows = [_render_data_directory(directory) for directory in summary.document["directories"]]
        table = _render_plain_table("Data directory", "File system", ("Size", "Free"), rows)
    return _render_section("Disks", table)


def _render_data_directory(directory: DirectoryRow) -> Html:
    total, free = directory["total_bytes"], directory["free_bytes"]
    usage = render_usage(100 * (total - free) / total) if total and free is not None else directory["reason"]
    return tag(
        "tr",
        tag("th", directory["path"], scope="row"),
        tag("td", usage, class_="wide"),
        render_number(size(total), "Size"),
        render_number(size(free), "Free"),
        render_state(directory["state"], "ok" if directory["state"] == "online" else "problem"),
    )


def _render_log_directory(space: Row) -> Html:
    left_ms = space["time_left_ms"]
    return tag(
        "tr",
        tag("th", space["directory"], scope="row"),
        tag("td", "pins are not growing" if left_ms is None else f"space for about {age(left_ms)}", class_="wide"),
        render_number(size(space["sole_copy_bytes"]), "Held by pins"),
        render_number(size(space["free_bytes"]), "Free"),
        render_state("low", "problem") if space["low"] else render_state("ok"),
    )


# --- The bars that show where offsets are stored. They are SVG, because the page's policy forbids style attributes.
_MAX_RANGES = 15
_MIN_PERCENT = 2.0
"""Every range is at least this wide, so that a gap of one offset is visible."""

PATTERNS = Html(
    '<svg class="patterns" aria-hidden="true"><defs>'
    '<pattern id="both" width="6" height="6" patternUnits="userSpaceOnUse" patternTransform="rotate(45)">'
    '<rect width="6" height="6"/><path d="M3 0v6"/></pattern>'
    '<pattern id="logged" width="6" height="6" patternUnits="userSpaceOnUse">'
    '<rect width="6" height="6"/><path d="M3 0v6"/></pattern>'
    '<pattern id="local" width="7" height="7" patternUnits="userSpaceOnUse">'
    '<rect width="7" height="7"/><circle cx="3.5" cy="3.5" r="1.2"/></pattern>'
    '<pattern id="gap" width="7" height="7" patternUnits="userSpaceOnUse">'
    '<rect width="7" height="7"/><path d="M0 0l7 7M7 0L0 7"/></pattern>'
    "</defs></svg>"
)
"""Each location has its own texture, so that the bars do not depend on color."""


def render_legend(offsets: Mapping[Location, int]) -> Html:
    """The locations that many installations never have are listed only if there are *offsets* in them."""
    items = (
        tag("li", tag("svg", _render_rect(location, 0, 100), aria_hidden="true"), location)
        for location in Location
        if offsets.get(location) or location not in (Location.LOGGED, Location.UNKNOWN)
    )
    return tag("ul", *items, class_="legend", aria_label="Legend")


def render_shares(offsets: Mapping[Location, int]) -> Html:
    """Return a bar with the share of the offsets in each location."""
    present = ((location, offsets[location]) for location in Location if offsets.get(location))
    return _render_bar([(location, count, f"{location}: {count:,} offsets") for location, count in present])


def render_ranges(ranges: Sequence[OffsetRange], offsets: Mapping[Location, int]) -> Html:
    """Return a bar with a partition's ranges in offset order, or with its shares if there are too many."""
    if len(ranges) > _MAX_RANGES:
        return render_shares(offsets)
    return _render_bar([(at, stop - start, f"{at}: offsets {start:,} to {stop - 1:,}") for at, start, stop in ranges])


def _render_bar(parts: Sequence[tuple[Location, int, str]]) -> Html:
    total, position, rects = sum(count for _, count, _ in parts), 0.0, []
    for location, count, label in parts:
        width = _MIN_PERCENT + (100 - _MIN_PERCENT * len(parts)) * count / total
        rects.append(_render_rect(location, position, width, label))
        position += width
    description = "; ".join(label for _, _, label in parts) or "no known offsets"
    return tag("svg", *rects, class_="bar", role="img", aria_label=description)


def _render_rect(location: Location, position: float, width: float, label: str | None = None) -> Html:
    title = label and tag("title", label)
    return tag("rect", title, class_=location.name.lower(), x=f"{position:.1f}%", width=f"{width:.1f}%", height="100%")


def render_usage(percent: float) -> Html:
    """Return a bar that is filled to *percent*."""
    used = tag("rect", class_="used", width=f"{percent:.1f}%", height="100%")
    return tag("svg", used, class_="bar", role="img", aria_label=f"{percent:.0f}% used")


# --- The page's tables of topics and partitions. Each shows a bounded number of rows, those with problems first.
PAGE_ROWS = 100
_SMALL_TOPIC_PARTITIONS = 12
_MAX_INLINE_PARTITIONS = 48
"""The list of topics includes the partitions of small topics if there are no more than these in all."""
_MAX_DETAIL_CHARS = 160
_ROUTINE_REASONS = (WaitReason.ACTIVE, WaitReason.UNTIERED, WaitReason.INTERNAL)


def render_topics(summary: Summary, view: View) -> Html:
    search, hidden, topics = view.search.lower(), 0, []
    for topic in summary.topics.values():
        if topic.is_internal and not view.internal and topic.state is not TopicState.PROBLEM:
            hidden += 1
        elif search in topic.name.lower():
            topics.append(topic)
    topics.sort(key=lambda topic: rank_state(topic.state))
    shown, pager = _paginate(topics, view)
    small = {topic.name: len(topic.rows) for topic in shown if 1 < len(topic.rows) <= _SMALL_TOPIC_PARTITIONS}
    inline = small if sum(small.values()) <= _MAX_INLINE_PARTITIONS else {}
    rows = [row for topic in shown for row in _render_topic(summary, topic, is_inline=topic.name in inline)]
    toggle = None
    if hidden or view.internal:
        label = "Hide internal topics" if view.internal else f"Show {counted(hidden, 'internal topic')}"
        toggle = tag("a", label, href=view.link(internal=not view.internal, page=1))
    form = tag(
        "form",
        tag("input", type="search", name="search", value=view.search, placeholder="Filter topics", aria_label="Filter"),
        tag("input", type="hidden", name="internal", value="1") if view.internal else None,
    )
    empty = tag("p", "No topic matches the filter." if search else "There are no topics yet.", class_="empty")
    return tag(
        "section",
        tag("header", tag("h2", "Topics"), _render_legend(summary), form if search or len(topics) > 10 else None),
        _render_table("Topic", "Partitions", rows) if rows else empty,
        tag("footer", toggle, pager) if toggle or pager else None,
    )


def render_partitions(summary: Summary, view: View) -> Html:
    back = tag("a", "All topics", href=View().link())
    if (topic := summary.topics.get(view.topic)) is None:
        return tag("section", tag("p", f"There is no topic {view.topic}.", class_="empty"), tag("footer", back))
    ranked = sorted(topic.rows, key=lambda row: rank_state(_find_state(summary, row) or TopicState.OK))
    shown, pager = _paginate(ranked, view)
    rows = [_render_partition(summary, row) for row in shown]
    return tag(
        "section",
        tag("header", tag("h2", back, " / ", topic.name), _render_legend(summary)),
        _render_table("Partition", "Offsets", rows),
        pager and tag("footer", pager),
        class_="partitions",
    )


def _render_legend(summary: Summary) -> Html:
    return render_legend(summary.totals.offsets)


def _paginate[T](items: Sequence[T], view: View) -> tuple[Sequence[T], Html | None]:
    """Return the items of the requested page, or of the last one, and the links to its neighbors."""
    if len(items) <= PAGE_ROWS:
        return items, None
    last = (len(items) - 1) // PAGE_ROWS + 1
    page = min(view.page, last)
    start, stop = (page - 1) * PAGE_ROWS, min(page * PAGE_ROWS, len(items))
    return items[start:stop], tag(
        "nav",
        tag("a", "Previous", href=view.link(page=page - 1), rel="prev") if page > 1 else None,
        tag("span", f"{start + 1:,} to {stop:,} of {len(items):,}"),
        tag("a", "Next", href=view.link(page=page + 1), rel="next") if page < last else None,
    )


def _render_table(name: str, extent: str, rows: Sequence[Html]) -> Html:
    numbers = (tag("th", title, class_="number") for title in (extent, "Local", "Remote", "Lag"))
    head = tag("tr", tag("th", name), tag("th", "Where the offsets are stored"), *numbers, tag("th", "State"))
    return tag("table", tag("thead", head), tag("tbody", *rows))


def _render_topic(summary: Summary, topic: TopicSummary, *, is_inline: bool) -> Iterator[Html]:
    link = tag("a", topic.name, href=View(topic=topic.name).link())
    count = render_number(f"{len(topic.rows):,}", "Partitions")
    yield _render_row(link, topic.state, render_shares(topic.totals.offsets), count, topic.totals)
    if is_inline:
        yield from (_render_partition(summary, row, is_nested=True) for row in topic.rows)


def _find_state(summary: Summary, row: PartitionRow) -> TopicState | None:
    return summary.states.get(f"{row['topic']}-{row['partition']}")


def _render_partition(summary: Summary, row: PartitionRow, *, is_nested: bool = False) -> Html:
    totals, waiting = Totals.of_partition(row, summary.mode), row["waiting"]
    bar = render_ranges(find_offset_ranges(row, summary.mode), totals.offsets)
    state = _find_state(summary, row) or summary.find_default_state(row, totals)
    if is_nested:
        return _render_row(f"partition {row['partition']}", state, bar, tag("td"), totals, class_="nested")
    if waiting and waiting["reason"] not in _ROUTINE_REASONS and state is not TopicState.UNKNOWN:
        bar = join(bar, tag("small", shorten(format_wait(waiting["reason"], waiting["detail"]), _MAX_DETAIL_CHARS)))
    start, end = row["log_start"], row["log_end"]
    offsets = "-" if start is None or end is None else "empty" if start == end else f"{start:,} to {end - 1:,}"
    return _render_row(str(row["partition"]), state, bar, render_number(offsets, "Offsets"), totals)


def _render_row(name: str, state: str, bar: Html, extent: Html, totals: Totals, class_: str | None = None) -> Html:
    return tag(
        "tr",
        tag("th", name, scope="row"),
        tag("td", bar, class_="wide"),
        extent,
        render_number(size(totals.local_bytes), "Local"),
        render_number(size(totals.bucket_bytes), "Remote"),
        render_number(format_lag(totals.lag_ms), "Lag"),
        render_state(state),
        class_=class_,
    )


def render_number(text: str, label: str) -> Html:
    """Return a table cell. A narrow screen has no column headings, and shows *label* instead."""
    return tag("td", text, class_="number", data_label=label)


def render_state(state: str, style: str | None = None) -> Html:
    return tag("td", tag("span", state, class_=f"badge {style or state}"), class_="state")


# --- The inputs of the status page: the daemon's state, and the part of it that a request selects.
_MAX_NAME_CHARS = 300
_MAX_PAGE_DIGITS = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """Everything that the page shows, collected at one time."""

    summary: Summary
    taken_ms: int
    cost: Mapping[str, Any] | None = None
    """The document of `tierd cost`, of which only the totals are used. None if it is not available."""
    exclusions: Sequence[str] = ()
    """Lines that describe the topics that are not archived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The query parameters of the page."""

    topic: str = ""
    """The topic whose partitions are shown. If empty, the topics are listed."""
    search: str = ""
    internal: bool = False
    page: int = 1

    @classmethod
    def parse(cls, query: Mapping[str, str]) -> Self:
        """Invalid values are replaced by the defaults."""
        page = query.get("page", "")
        return cls(
            topic=query.get("topic", "")[:_MAX_NAME_CHARS],
            search=query.get("search", "").strip()[:_MAX_NAME_CHARS],
            internal=query.get("internal") == "1",
            page=max(1, int(page)) if page.isdecimal() and len(page) <= _MAX_PAGE_DIGITS else 1,
        )

    def link(self, **changes: Any) -> str:
        """Return a relative URL, which also works behind a proxy that serves the page under another path."""
        view = replace(self, **changes)
        values = {"topic": view.topic, "search": view.search, "internal": int(view.internal)}
        values["page"] = view.page if view.page > 1 else 0
        return "?" + urlencode({name: value for name, value in values.items() if value}, errors="replace")
