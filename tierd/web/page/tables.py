"""The page's tables of topics and partitions. Each shows a bounded number of rows, those with problems first."""

from collections.abc import Iterator, Sequence

from tierd.base.text import counted
from tierd.remote.status.views import WaitReason
from tierd.status.document import PartitionRow
from tierd.status.offset_ranges import find_offset_ranges
from tierd.status.summary import Summary, TopicState, TopicSummary, Totals, rank_state
from tierd.status.text import format_lag, format_wait, shorten, size
from tierd.web.page.bars import render_legend, render_ranges, render_shares
from tierd.web.page.markup import Html, join, tag
from tierd.web.page.view import View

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
