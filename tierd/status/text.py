"""Formats the values and messages of the status document for people."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from tierd.base.text import printable
from tierd.config.bucket import Prices
from tierd.remote.format.views import WaitReason

_MAX_MESSAGE_CHARS = 4_000
_LONG_NAME = re.compile(r"(?P<endpoint>\S{0,8}https?://[^\s/]+)|\S{61,}")
_ABBREVIATED_CHARS = 48
_SECRETS = re.compile(
    r"""
    (?<=://) [^\s@]{1,512} (?=@)                                       # the user and password of a URL
    | (?P<name> \b (?:https?|s3):// [^\s?@]{0,1024} \? ) [^\s"']+      # the query of a URL, which may be presigned
    | (?P<key> (?:password|secret|token|signature|credential|access.?key) [\w.-]{0,20} ["']? = ["']? ) [^\s"',;&]+
    | (?-i: \b A[KS]IA [A-Z0-9]{16} \b )                               # an AWS access key id
    """,
    re.IGNORECASE | re.VERBOSE,
)


def sanitize(text: str) -> str:
    """Return *text* as one line of bounded length, without control characters or anything that looks like a secret."""
    masked = _SECRETS.sub(lambda match: f"{match['name'] or match['key'] or ''}***", text[: 2 * _MAX_MESSAGE_CHARS])
    return (
        masked if masked.isprintable() and len(masked) <= _MAX_MESSAGE_CHARS else printable(masked, _MAX_MESSAGE_CHARS)
    )


def shorten(text: str, max_chars: int) -> str:
    """Sanitize *text* and then abbreviate it. In the other order, a part of a secret could go unrecognized."""
    text = abbreviate_names(sanitize(text))
    return text if len(text) <= max_chars else f"{cut_after_word(text, max_chars)}..."


def cut_after_word(text: str, max_chars: int) -> str:
    """Return at most *max_chars* of *text*. Only a first word that is longer than that is split."""
    if len(text) <= max_chars:
        return text
    return text[: max_chars + 1].rpartition(" ")[0].rstrip() or text[:max_chars]


def describe_prices(document: Mapping[str, Any]) -> str | None:
    """Return a note if a document of `cost` or `plan` has the default prices, which other providers do not charge."""
    is_default = document.get("prices") == Prices().model_dump(exclude={"currency"})
    return "at the list prices of AWS S3 (see prices.*)" if is_default else None


def abbreviate_names(text: str) -> str:
    """Shorten the topic names and object keys that would crowd the cause out of a message, but no endpoint."""
    return _LONG_NAME.sub(lambda match: match["endpoint"] or cut_middle(match[0], _ABBREVIATED_CHARS), text)


def cut_middle(name: str, max_chars: int) -> str:
    """Keep both ends of a long name, because related names tend to differ at one of them."""
    if len(name) <= max_chars:
        return name
    head = (max_chars - 3) // 2
    return f"{name[:head]}...{name[head + 3 - max_chars :]}"


def format_lag(lag_ms: int | None) -> str:
    """Format an archive lag. 0 means that no record is waiting for upload."""
    return "none" if lag_ms == 0 else age(lag_ms)


def format_wait(reason: str, detail: str) -> str:
    """Explain why a segment is not uploaded, given the `reason` and `detail` of the JSON output."""
    if reason == WaitReason.OPEN_TRANSACTION:
        return f"an open transaction blocks the upload: {detail}"
    return detail if reason == WaitReason.SOURCE else format_reason(reason, detail)


def age(duration_ms: int | None) -> str:
    """Format a duration with its two largest units: 93784000 -> 1d 2h."""
    if duration_ms is None:
        return "-"
    remaining_s = max(duration_ms, 0) // 1000
    parts: list[str] = []
    for unit, seconds in (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)):
        if remaining_s >= seconds or (unit == "s" and not parts):
            parts.append(f"{remaining_s // seconds}{unit}")
            remaining_s %= seconds
    return " ".join(parts[:2])


def money(amount: float) -> str:
    """Format an amount with two decimals, or with six if it is below one cent."""
    return f"{amount:,.2f}" if amount >= 0.01 or not amount else f"{amount:.6f}"


def size(size_bytes: int | None) -> str:
    """Format a size with about three digits and a unit: 1536 -> 1.5 KiB."""
    if size_bytes is None:
        return "-"
    amount, unit = float(size_bytes), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB", "PiB"):
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" or amount >= 100 else f"{amount:.1f} {unit}"


def format_reason(reason: str, detail: str) -> str:
    """Return `reason: detail`, or only *detail* if it has *reason* as a word, outside of paths and setting names."""
    if re.search(rf"(?<!\S){re.escape(reason)}(?![^\s:;,])", detail):
        return detail
    return f"{reason}: {detail}"


def format_refused_delete(refusal: Mapping[str, Any]) -> str:
    """Format a delete that the bucket refused (an entry of `delete_refused`), with its reason and next attempt."""
    return f"{refusal['where']}: {describe_refusal(refusal)}"


def describe_refusal(refusal: Mapping[str, Any]) -> str:
    summary = f"delete refused: {refusal['objects']}, {size(refusal['bytes'])}"
    lock, retry = format_lock(refusal["until_ms"]), format_time(refusal["again_ms"])
    return f"{summary}: {refusal['why']}{lock}; next attempt at {retry}"


def format_lock(until_ms: int | None) -> str:
    return "" if until_ms is None else f", locked until {format_time(until_ms)}"


def format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="seconds").removesuffix("+00:00") + "Z"
