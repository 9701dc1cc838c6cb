"""Decides whether `tierd replay` may write to a topic, given what earlier runs have produced to it. No I/O."""

import os
import shlex
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from itertools import starmap

from tierd.archive.records.selection import Selection
from tierd.base.clock import format_iso
from tierd.base.errors import StartRefused
from tierd.base.text import counted, printable
from tierd.config.times import describe_as_of
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay.progress import Progress, ReplayKey, TargetHistory
from tierd.tools.replay.target_policy import RENAME_TARGET

_MAX_LISTED = 3
_MAX_SELECTION_CHARS = 10_000


def check_not_truncated(key: ReplayKey, progress: Progress, end_offsets: Mapping[int, int]) -> None:
    """Raise StartRefused if the target has lost records that *progress* counts."""
    for span in reversed(progress.spans):
        if (end := end_offsets.get(span.partition, 0)) < span.target_stop:
            raise StartRefused(
                f"{key.target}-{span.partition} ends at offset {end}, but this replay has written up to "
                f"{span.target_stop}: the topic was truncated or replaced; delete it, or {RENAME_TARGET}"
            )


def deletion_warnings(key: ReplayKey, progress: Progress, start_offsets: Mapping[int, int]) -> Iterator[str]:
    """Report that the target's log start offset has passed replayed records."""
    passed = {span.partition for span in progress.spans if span.target_start < start_offsets.get(span.partition, 0)}
    if passed:
        first = min(passed)
        yield (
            f"replayed records were deleted from {counted(len(passed), 'partition')} ({key.target}-{first} starts at "
            f"offset {start_offsets[first]}) and are not sent again; to start over, empty the topic and add --restart"
        )


def is_restart_resumable(key: ReplayKey, history: TargetHistory) -> bool:
    """Whether this replay has written to the target since a restart, and the target still has all of that."""
    spans = history.replays.get(key, Progress()).spans
    is_intact = all(span.target_start >= history.start_offsets.get(span.partition, 0) for span in spans)
    return history.restart_offsets is not None and key in history.replays and is_intact


def check_relative_times(key: ReplayKey, replays: Mapping[ReplayKey, Progress]) -> None:
    """Raise StartRefused if *key*, whose times are relative, looks like a repetition of an earlier command."""
    for other, progress in reversed(list(replays.items())):
        if _shape(other) == _shape(key) and _may_repeat(key, other, progress):
            raise StartRefused(
                f"a relative time selects other records in each run, and {key.target} already has "
                f"{counted(progress.records, 'record')} from an earlier one. To resume that run, select with "
                f"{_format_rerun(other, key)}. To start another replay, give absolute times and --append"
            )


def explain_not_empty(
    key: ReplayKey, replays: Mapping[ReplayKey, Progress], state: str, namesakes: Iterable[ArchivedTopic] = ()
) -> StartRefused:
    """*state* says what the target has, such as "has records". *namesakes* have had the source's name."""
    text = (
        f"topic {key.target} {state}, but the progress topic has no progress of this replay; --append adds all "
        "selected records to it, even those that it already has, and --to-topic or --topic-prefix names another"
    )
    earlier = [other for other in replays if (other.archive_id, other.topic_id) == (key.archive_id, key.topic_id)]
    if earlier:
        options = ", or with ".join(_format_rerun(other, key) for other in earlier[-_MAX_LISTED:])
        text += f". To resume an earlier replay instead, select with {options}"
    ends = [other.selection.until_ms for other in earlier]
    if ends and None not in ends:
        text += f". To add the later records, use `--since {_format_time(max(filter(None, ends), default=0))} --append`"
    if replays and not earlier:
        text += (
            ". Its records are those of another archived topic, as when the source was deleted and created again; "
            f"to replace them, delete {key.target} in the target cluster"
        )
    for topic in namesakes:
        if any(other.topic_id == str(topic.topic_id) for other in replays):
            text += f". To resume the replay of another topic of that name, use `tierd replay {topic.name}`"
            text += ", with --include-deleted if that was deleted"
    return StartRefused(text)


def overlap_warnings(key: ReplayKey, replays: Mapping[ReplayKey, Progress]) -> Iterator[str]:
    for other, progress in replays.items():
        if _may_repeat(key, other, progress):
            selection = _format_rerun(other, key)
            yield f"{key.target} may get duplicates: an earlier replay of this topic selected with {selection}"


def _format_rerun(earlier: ReplayKey, current: ReplayKey) -> str:
    filters = format_selection(earlier.selection)
    reads_present = earlier.as_of_ms is None and current.as_of_ms is None
    return filters if reads_present else f"{filters} and {describe_as_of(earlier.as_of_ms)}"


def format_selection(selection: Selection) -> str:
    """Return the command line options that give exactly *selection*."""
    options = {
        "partition": selection.partitions and ",".join(map(str, selection.partitions)),
        "since": _format_time(selection.since_ms),
        "until": _format_time(selection.until_ms),
        "from-offset": selection.from_offset,
        "to-offset": selection.to_offset,
        "key-base64": None if selection.key is None else b64encode(selection.key).decode() or "''",
        "grep": None if selection.grep is None else shlex.quote(selection.grep),
        "where": None if selection.where is None else shlex.quote(selection.where),
        "limit": selection.limit,
        "isolation": None if selection.read_committed else "read_uncommitted",
        "max-lateness": None if selection.max_lateness_ms is None else f"{selection.max_lateness_ms}ms",
    }
    words = [f"--{name} {value}" for name, value in options.items() if value is not None]
    words += ["--latest-per-key"] * selection.latest_per_key
    words += [f"{flag} FILE" if flag.endswith("-schema") else flag for flag in selection.decoding]
    text = printable(" ".join([*words, *starmap(_format_header, selection.headers)]), _MAX_SELECTION_CHARS)
    return f"`{text}`" if text else "no filters"


def _format_header(name: bytes, value: bytes) -> str:
    suffix, value = ("", value) if os.fsdecode(value).isprintable() else ("-base64", b64encode(value))
    return f"--header{suffix} {shlex.quote(os.fsdecode(name + b'=' + value))}"


def _shape(key: ReplayKey) -> tuple[str, bool, bool]:
    """Return what all runs of one command have in common."""
    return key.transactional_id, key.selection.since_ms is None, key.selection.until_ms is None


def _format_time(time_ms: int | None) -> str | None:
    return None if time_ms is None else format_iso(time_ms)


def _may_repeat(key: ReplayKey, other: ReplayKey, progress: Progress) -> bool:
    """Whether *key* may select a record that *other* has replayed."""
    new, old = key.selection, other.selection
    return (
        key.topic_id == other.topic_id
        and (new.key is None or old.key is None or new.key == old.key)
        and _is_before(new.since_ms, old.until_ms)
        and _is_before(old.since_ms, new.until_ms)
        and any(
            (new.partitions is None or span.partition in new.partitions)
            and _is_before(new.from_offset, span.source_stop)
            and _is_before(span.source_start, new.to_offset)
            for span in progress.spans
        )
    )


def _is_before(start: int | None, stop: int | None) -> bool:
    return start is None or stop is None or start < stop
