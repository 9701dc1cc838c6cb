"""Compares a run with the earlier runs into its target. See `progress.py` for the whole rule and its terms.

The checkpoints prevent duplicates only within one replay, and only while the target has what they describe. These
functions detect the other cases, and word the refusals and warnings. They perform no I/O; `target_history.py` decides
which of them apply.

    Case                                                     Why it matters                                Result
    the target ends below a replayed span                    resuming would leave records out              refusal
    the target starts above a replayed span                  those records are not sent again              warning
    committed records follow the last span                   their checkpoints may be lost                 warning
    the target has records, but none from this replay        it may already have the selected ones         refusal
    another producer has written since the target was empty  it may be a replay of the same records        warning
    a relative time, such as `--since 1h`, is repeated       it is a new replay that overlaps the old one  refusal
    another replay of the source may have the same records   the target may get duplicates                 warning
"""

import os
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from itertools import starmap
from typing import NamedTuple

from tierd.archive.records.selection import Selection
from tierd.base.clock import format_iso
from tierd.base.errors import StartRefused
from tierd.base.shell_command import ShellCommand, quote
from tierd.base.text import counted, list_some, printable
from tierd.config.times import describe_as_of
from tierd.remote.status.views import ArchivedTopic
from tierd.tools.replay.progress import Progress, ReplayedRange, ReplayKey, TargetHistory
from tierd.tools.replay.target_policy import RENAME_TARGET

_MAX_LISTED = 3
_MAX_SELECTION_CHARS = 10_000


class _CommandShape(NamedTuple):
    """What all runs of one command have in common, although their relative times give other instants."""

    transactional_id: str
    """It covers everything in the key except the times."""
    has_since: bool
    has_until: bool

    @classmethod
    def of(cls, key: ReplayKey) -> _CommandShape:
        return cls(
            key.transactional_id,
            has_since=key.selection.since_ms is not None,
            has_until=key.selection.until_ms is not None,
        )


def check_not_truncated(key: ReplayKey, progress: Progress, end_offsets: Mapping[int, int]) -> None:
    """Raise StartRefused if the target ends below the records that *progress* counts."""
    written = {span.partition: span.target_stop for span in progress.spans} | progress.find_tail_starts(end_offsets)
    for partition, stop in written.items():
        end = end_offsets.get(partition, 0)
        if end < stop:
            raise StartRefused(
                f"{key.target}-{partition} ends at offset {end}, but this replay has written up to "
                f"{stop}: the topic was truncated or replaced; delete it, or {RENAME_TARGET}"
            )


def find_unknown_starts(history: TargetHistory, end_offsets: Mapping[int, int]) -> dict[int, int]:
    """Return the offset after the last span, for each partition that ends later.

    Usually only the span's commit marker follows, if it was written in a transaction.
    """
    starts = history.find_span_ends()
    return {partition: start for partition, start in starts.items() if end_offsets.get(partition, 0) > start}


def describe_unknown_records(targets: Iterable[str]) -> str:
    return (
        "the target may have duplicates or lack records, because no checkpoint describes some records of "
        f"{list_some(sorted(targets))}. Unless another producer or a run with --at-least-once wrote them, the target "
        "cluster has lost data, as in an unclean leader election; then replay into a new topic"
    )


def concurrency_warnings(key: ReplayKey, history: TargetHistory) -> Iterator[str]:
    """Warn if the first records of a run that began in an empty target do not follow the checked end offsets.

    Replays with different filters do not fence each other. Of two that begin together, the second to write sees this.
    """
    if history.empty_ends is None:
        return
    first_offsets = {span.partition: span.target_start for span in reversed(history.replays[key].spans)}
    if any(first > history.empty_ends.get(partition, 0) for partition, first in first_offsets.items()):
        yield (
            f"another producer wrote to {key.target} after this run had found it empty; if that was a replay of the "
            "same topic, the target may have duplicates"
        )


def deletion_warnings(key: ReplayKey, progress: Progress, start_offsets: Mapping[int, int]) -> Iterator[str]:
    """Report that the target's log start offset has passed replayed records."""
    passed = {span.partition for span in progress.spans if _has_deleted_records(span, start_offsets)}
    if passed:
        first = min(passed)
        yield (
            f"replayed records were deleted from {counted(len(passed), 'partition')} ({key.target}-{first} starts at "
            f"offset {start_offsets[first]}) and are not sent again; to start over, empty the topic and add --restart"
        )


def is_restart_resumable(key: ReplayKey, history: TargetHistory) -> bool:
    """Whether this replay has written to the target since a restart, and the target still has all of that.

    A repeated `--restart` then resumes, so that the same command can be run again after a failure.
    """
    if history.restart_offsets is None or key not in history.replays:
        return False
    progress, starts = history.replays[key], history.start_offsets
    has_deleted_tail = any(tail < starts[number] for number, tail in progress.find_tail_starts(starts).items())
    return not has_deleted_tail and not any(_has_deleted_records(span, starts) for span in progress.spans)


def _has_deleted_records(span: ReplayedRange, start_offsets: Mapping[int, int]) -> bool:
    return span.target_start < start_offsets.get(span.partition, 0)


def check_relative_times(key: ReplayKey, replays: Mapping[ReplayKey, Progress]) -> None:
    """Raise StartRefused if *key*, whose times are relative, looks like a repetition of an earlier command."""
    for other, progress in reversed(list(replays.items())):
        is_same_command = _CommandShape.of(other) == _CommandShape.of(key)
        if is_same_command and _may_repeat(key, other, progress):
            raise StartRefused(
                f"a relative time selects other records in each run, and {key.target} already has "
                f"{counted(progress.records, 'record')} from an earlier one. To resume that run, select with "
                f"{_format_rerun(other, key)}. To start another replay, give absolute times and --append"
            )


def explain_not_empty(
    key: ReplayKey, replays: Mapping[ReplayKey, Progress], state: str, namesakes: Iterable[ArchivedTopic] = ()
) -> StartRefused:
    """Return the refusal to begin a replay in a target that is not empty, with the ways to continue an earlier one.

    *state* says what the target has, such as "has records". *namesakes* are the archived topics that have had the
    source's name.
    """
    text = (
        f"topic {key.target} {state}, but the progress topic has no progress of this replay; --append adds all "
        "selected records to it, even those that it already has, and --to-topic or --topic-prefix names another"
    )
    earlier = [other for other in replays if (other.archive_id, other.topic_id) == (key.archive_id, key.topic_id)]
    if earlier:
        options = ", or with ".join(_format_rerun(other, key) for other in earlier[-_MAX_LISTED:])
        text += f". To resume an earlier replay instead, select with {options}"
    ends_ms = [other.selection.until_ms for other in earlier]
    if ends_ms and None not in ends_ms:
        latest_end_ms = max(filter(None, ends_ms), default=0)
        text += f". To add the later records, use `--since {_format_time(latest_end_ms)} --append`"
    if replays and not earlier:
        text += (
            ". Its records are those of another archived topic, as when the source was deleted and created again; "
            f"to replace them, delete {key.target} in the target cluster"
        )
    for topic in namesakes:
        if any(other.topic_id == str(topic.topic_id) for other in replays):
            command = ShellCommand("tierd replay", (topic.name,))
            text += f". To resume the replay of another topic of that name, use `{command}`"
            text += ", with --include-deleted if that was deleted"
    return StartRefused(text)


def overlap_warnings(key: ReplayKey, replays: Mapping[ReplayKey, Progress]) -> Iterator[str]:
    """Report the other replays that may have sent some of the records that *key* selects."""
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
        "key-base64": None if selection.key is None else _format_key(selection.key),
        "grep": None if selection.grep is None else quote(selection.grep),
        "where": None if selection.where is None else quote(selection.where),
        "limit": selection.limit,
        "isolation": None if selection.read_committed else "read_uncommitted",
        "max-lateness": None if selection.max_lateness_ms is None else f"{selection.max_lateness_ms}ms",
    }
    words = [f"--{name} {value}" for name, value in options.items() if value is not None]
    if selection.latest_per_key:
        words.append("--latest-per-key")
    words += [f"{flag} FILE" if flag.endswith("-schema") else flag for flag in selection.decoding]
    words += starmap(_format_header, selection.headers)
    text = printable(" ".join(words), _MAX_SELECTION_CHARS)
    return f"`{text}`" if text else "no filters"


def _format_key(key: bytes) -> str:
    return b64encode(key).decode() if key else "''"


def _format_header(name: bytes, value: bytes) -> str:
    if os.fsdecode(value).isprintable():
        return f"--header {quote(os.fsdecode(name + b'=' + value))}"
    return f"--header-base64 {quote(os.fsdecode(name + b'=' + b64encode(value)))}"


def _format_time(time_ms: int | None) -> str | None:
    return None if time_ms is None else format_iso(time_ms)


def _may_repeat(key: ReplayKey, other: ReplayKey, progress: Progress) -> bool:
    """Whether *key* may select a record that *other*, whose *progress* is given, has replayed.

    Only the source, the record key, the times, the partitions and the offsets are compared. Any other filter may match.
    """
    if key.topic_id != other.topic_id:
        return False
    new = key.selection
    old = other.selection
    have_different_keys = new.key is not None and old.key is not None and new.key != old.key
    times_overlap = _is_before(new.since_ms, old.until_ms) and _is_before(old.since_ms, new.until_ms)
    if have_different_keys or not times_overlap:
        return False
    return any(_selects_offsets_of(new, span) for span in progress.spans)


def _selects_offsets_of(selection: Selection, span: ReplayedRange) -> bool:
    if selection.partitions is not None and span.partition not in selection.partitions:
        return False
    return _is_before(selection.from_offset, span.source_stop) and _is_before(span.source_start, selection.to_offset)


def _is_before(start: int | None, stop: int | None) -> bool:
    """None means that the range is unbounded on that side."""
    return start is None or stop is None or start < stop
