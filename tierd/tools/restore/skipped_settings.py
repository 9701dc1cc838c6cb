"""Describes the archived topic settings that a restore or a replay does not apply. No I/O."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from textwrap import wrap

from tierd.base.text import printable
from tierd.tools.restore.topic_settings import SkippedSetting

_MAX_NAMES_CHARS = 1_000


def group_topics[Setting: (SkippedSetting, str)](
    skipped: Mapping[str, Sequence[Setting]],
) -> Iterator[tuple[list[str], Sequence[Setting]]]:
    """Yield the topics that lack the same settings, as many at a time as fit in a line."""
    similar: dict[tuple[Setting, ...], list[str]] = defaultdict(list)
    for name, settings in skipped.items():
        similar[tuple(settings)].append(name)
    for settings, names in similar.items():
        for line in wrap(" ".join(names), _MAX_NAMES_CHARS, break_on_hyphens=False) if settings else ():
            yield line.split(), settings


def format_topics(names: Sequence[str]) -> str:
    return f"{'topic' if len(names) == 1 else 'topics'} {', '.join(names)}"


def describe_skipped(names: Sequence[str], skipped: Sequence[SkippedSetting]) -> Iterator[str]:
    """Yield a line for each reason."""
    for reason in dict.fromkeys(item.reason for item in skipped):
        pairs = (printable(f"{item.name}={item.value}") for item in skipped if item.reason == reason)
        yield f"{format_topics(names)}: not applied: {', '.join(pairs)} ({reason})"
