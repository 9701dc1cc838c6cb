"""The bars that show where offsets are stored. They are SVG, because the page's policy forbids style attributes."""

from collections.abc import Mapping, Sequence

from tierd.status.offset_ranges import Location, OffsetRange
from tierd.web.page.markup import Html, tag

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
