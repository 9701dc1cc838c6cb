"""Describes the archived topic settings that a restore or a replay does not apply, and their commands. No I/O."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from shlex import quote
from textwrap import wrap
from typing import TypeVar

from tierd.base.text import printable
from tierd.tools.restore.topic_settings import SkippedSetting

_MAX_NAMES_CHARS, _MAX_COMMAND_CHARS = 1_000, 10_000
_Setting = TypeVar("_Setting", SkippedSetting, str)


def group_topics(skipped: Mapping[str, Sequence[_Setting]]) -> Iterator[tuple[list[str], Sequence[_Setting]]]:
    """Yield the topics that lack the same settings, as many at a time as fit in a line."""
    similar: dict[tuple[_Setting, ...], list[str]] = defaultdict(list)
    for name, settings in skipped.items():
        similar[tuple(settings)].append(name)
    for settings, names in similar.items():
        for line in wrap(" ".join(names), _MAX_NAMES_CHARS, break_on_hyphens=False) if settings else ():
            yield line.split(), settings


def describe_skipped(names: Sequence[str], skipped: Sequence[SkippedSetting]) -> Iterator[str]:
    """Yield a line for each reason."""
    label = f"{'topic' if len(names) == 1 else 'topics'} {', '.join(names)}"
    for reason in dict.fromkeys(item.reason for item in skipped):
        pairs = (printable(f"{item.name}={item.value}") for item in skipped if item.reason == reason)
        yield f"{label}: not applied: {', '.join(pairs)} ({reason})"


def format_kafka_command(names: Sequence[str], settings: Iterable[SkippedSetting], servers: str) -> str:
    pairs = ",".join(
        f"{item.name}=[{item.value}]" if "," in item.value else f"{item.name}={item.value}" for item in settings
    )
    return _alter_topics(names, f"--add-config {quote(pairs)}", servers)


def format_kafka_reset(names: Sequence[str], setting_names: Iterable[str], servers: str) -> str:
    return _alter_topics(names, f"--delete-config {','.join(setting_names)}", servers)


def _alter_topics(names: Sequence[str], change: str, servers: str) -> str:
    tool = f"kafka-configs.sh --bootstrap-server {quote(servers)}"
    return _repeat(names, lambda topic: f"{tool} --alter --topic {topic} {change}")


def format_tierd_command(names: Sequence[str], settings: Iterable[SkippedSetting], state_dir: str) -> str:
    options = " ".join(f"--set {quote(f'{item.name}={item.value}')}" for item in settings)
    return _repeat(names, lambda topic: f"tierd topics alter {topic} --state {quote(state_dir)} {options}")


def _repeat(names: Sequence[str], format_one: Callable[[str], str]) -> str:
    loop = f"for topic in {' '.join(names)}; do {format_one('$topic')}; done"
    return printable(format_one(names[0]) if len(names) == 1 else loop, _MAX_COMMAND_CHARS)
