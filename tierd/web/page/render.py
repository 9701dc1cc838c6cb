"""Renders the status page from a snapshot. Its size is bounded whatever the number of partitions and problems."""

import base64
import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from importlib.resources import files
from itertools import islice

from tierd.base.text import counted
from tierd.config.modes import describe_mode
from tierd.remote.status.views import ClaimState
from tierd.status.deleted_records import summarize_deleted_records
from tierd.status.document import DirectoryRow, Row
from tierd.status.findings import Cause
from tierd.status.recovery_point import RecoveryText
from tierd.status.summary import Summary, Totals, Verdict, describe_deleted_topic, omit_repeated
from tierd.status.text import age, describe_prices, format_lag, format_time, money, shorten, size
from tierd.status.wal import WAL_NAME
from tierd.web.page.bars import PATTERNS, render_usage
from tierd.web.page.markup import Html, join, tag
from tierd.web.page.tables import PAGE_ROWS, render_number, render_partitions, render_state, render_topics
from tierd.web.page.view import Snapshot, View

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
