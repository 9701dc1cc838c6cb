"""Reads what earlier runs have written, and decides whether this run may write. Blocking.

See `progress.py` for the whole rule and its terms. For each target, the first row that matches applies:

    Option      Checkpoints of this replay                      Target      Result
    --restart   since a restart, and none of their records      any         resume
                has been deleted
    --restart   any                                             empty       restart: all earlier progress is stale
    --restart   any                                             not empty   refusal
    other       some                                            any         resume
    --append    none                                            any         begin
    neither     none                                            empty       begin
    neither     none                                            not empty   refusal

A target is empty if it has no committed record and no open transaction. Aborted records do not count, because a run
that was killed before its first commit leaves them. The checks for reruns below can still refuse to resume or begin.

All replays share the progress topic, and it is read with `read_committed`. An open transaction of another replay hides
every later record, including committed checkpoints of this one, and resuming without those would send their records
again. A run that will write therefore waits for that transaction to end, and is refused if it does not.
"""

import os
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import starmap

from tierd.base.clock import format_iso
from tierd.base.errors import StartRefused
from tierd.base.text import ShellCommand, counted, list_some, printable, quote
from tierd.config.times import describe_as_of
from tierd.query.records.selection import Selection
from tierd.recovery.replay.progress import (
    Progress,
    ProgressRecord,
    ReplayedRange,
    ReplayKey,
    TargetHistory,
    encode_restart,
    parse_history,
)
from tierd.recovery.replay.request import ReplayRequest
from tierd.recovery.replay.target_cluster import (
    TargetCluster,
    TargetError,
    find_nonempty,
    find_with_records_from,
    read_progress,
)
from tierd.recovery.replay.target_settings import RENAME_TARGET, TargetTopic, check_progress_topic
from tierd.recovery.replay.writer import TRANSACTION_TIMEOUT_MS
from tierd.remote.format.views import ArchivedTopic

_FOREIGN_TRANSACTION_WAIT_S = TRANSACTION_TIMEOUT_MS / 1000 + 30
"""Kafka aborts the transaction of a killed replay at its first check after the timeout."""
_BRIEF_WAIT_S = 1
"""How long a transaction may take to end before it counts as open."""

Namesakes = Callable[[ReplayKey], Iterable[ArchivedTopic]]
"""Returns the archived topics that have had the name of a replay's source."""


@dataclass(slots=True)
class _TargetState:
    """The log start and end offsets of a target, and the records that the progress topic has about it."""

    topic: TargetTopic
    starts: Mapping[int, int]
    ends: Mapping[int, int]
    records: list[ProgressRecord] = field(default_factory=list)
    contents: str | None = None
    """What makes the topic unsuitable for a new replay. It is determined only if the run does not resume."""

    def parse(self, *more: ProgressRecord) -> TargetHistory:
        """Return the history as if the records *more* were appended to the progress topic. Raises StartRefused."""
        topic = self.topic
        is_unwritten = not any(self.ends.values())
        history = parse_history([*self.records, *more], topic.name, topic.topic_id, is_unwritten=is_unwritten)
        history.start_offsets = self.starts
        history.end_offsets = self.ends
        return history


@dataclass(frozen=True, slots=True)
class HistoryLoader:
    """Decides for each target whether the run resumes, begins or restarts a replay. It writes nothing."""

    cluster: TargetCluster
    progress_topic: TargetTopic
    request: ReplayRequest
    is_fenced: bool
    """False if the run will not write. An open transaction may then be that of an earlier run, and is not awaited."""
    warn: Callable[[str], None]

    def load(
        self, targets: Mapping[ReplayKey, TargetTopic], namesakes: Namesakes
    ) -> dict[ReplayKey, TargetHistory | StartRefused]:
        """Return each target's history, or why this run must not write to it.

        Raises StartRefused for an unusable progress topic, and TargetError.
        """
        states = self._read_states(targets)
        resumable = {key: self._find_resumable(key, state) for key, state in states.items()}
        resumed = {key: history for key, history in resumable.items() if history is not None}
        self._report_unknown_records(states, resumed)
        needs_empty_target = self.request.restart or not self.request.append
        if needs_empty_target:
            beginning = [state for key, state in states.items() if resumable[key] is None]
            self._inspect_contents([state for state in beginning if state.starts != state.ends])
        results: dict[ReplayKey, TargetHistory | StartRefused] = {}
        for key, state in states.items():
            history = resumable[key]
            try:
                if history is not None:
                    results[key] = self._resume(key, state, history)
                elif self.request.restart:
                    results[key] = self._restart(state)
                else:
                    results[key] = self._begin(key, state, namesakes)
            except StartRefused as error:
                results[key] = error
        return results

    def _read_states(self, targets: Mapping[ReplayKey, TargetTopic]) -> dict[ReplayKey, _TargetState]:
        """Read the progress topic, and then the offsets of the targets.

        A *planned* topic did not exist when this run checked. Another run may have created and filled it before it was
        fenced, so it is looked up again.
        """
        planned = (topic.name for topic in (*targets.values(), self.progress_topic) if topic.is_planned)
        created = self.cluster.find_topics(planned)
        targets = {key: created.get(topic.name, topic) for key, topic in targets.items()}
        progress_topic = created.get(self.progress_topic.name, self.progress_topic)

        records = self._read_progress(progress_topic, [key.target for key in targets])
        existing = [topic for topic in targets.values() if not topic.is_planned]
        starts = self.cluster.start_offsets(existing)
        ends = self.cluster.end_offsets(existing)
        return {
            key: _TargetState(topic, starts.get(topic.name, {}), ends.get(topic.name, {}), records.get(topic.name, []))
            for key, topic in targets.items()
        }

    def _read_progress(self, topic: TargetTopic, targets: list[str]) -> dict[str, list[ProgressRecord]]:
        check_progress_topic(topic)
        if topic.is_planned:
            return {}
        self._await_other_replays(topic)
        return read_progress(self.cluster, topic, targets)

    def _await_other_replays(self, topic: TargetTopic) -> None:
        """Wait for the transactions that are open in the progress topic now. Later ones hide nothing that matters."""
        ends = self.cluster.end_offsets([topic])
        is_open = bool(self.cluster.await_transactions([topic], ends, _BRIEF_WAIT_S))
        if not is_open:
            return
        if not self.is_fenced:
            self.warn(f"{topic.name} has an open transaction, so the progress may be out of date")
            return
        self.warn(f"waiting for the open transaction of another replay in {topic.name}")
        is_still_open = bool(self.cluster.await_transactions([topic], ends, _FOREIGN_TRANSACTION_WAIT_S))
        if is_still_open:
            raise StartRefused(f"an open transaction in {topic.name} hides the progress; retry after it ends")

    def _find_resumable(self, key: ReplayKey, state: _TargetState) -> TargetHistory | None:
        """Return the target's history if this run continues an earlier one, or else None."""
        try:
            history = state.parse()
        except StartRefused:
            return None  # `_begin` raises it again, but `_restart` discards the unusable checkpoints
        if self.request.restart:
            return history if is_restart_resumable(key, history) else None
        return history if key in history.replays else None

    def _report_unknown_records(
        self, states: Mapping[ReplayKey, _TargetState], resumed: Mapping[ReplayKey, TargetHistory]
    ) -> None:
        """Set `has_unknown_records`. Warn of these records, and of those after which an earlier run has continued."""
        starts: dict[tuple[str, int], int] = {}
        for key, history in resumed.items():
            is_compared_later = history.replays[key].plain is not None and not self.request.at_least_once
            if not is_compared_later:
                unknown = find_unknown_starts(history, states[key].ends)
                starts |= {(key.target, partition): start for partition, start in unknown.items()}
        resumed_states = {key.target: states[key] for key in resumed}
        found = self._find_with_records_from(resumed_states, starts)
        if found and not self.is_fenced:
            found -= self._find_advancing({name: resumed_states[name] for name in found})
        for key, history in resumed.items():
            history.has_unknown_records = key.target in found
        found_earlier = {key.target for key, history in resumed.items() if history.replays[key].after_unknown}
        if found or found_earlier:
            self.warn(describe_unknown_records(found | found_earlier))

    def _find_with_records_from(
        self, states: Mapping[str, _TargetState], starts: Mapping[tuple[str, int], int]
    ) -> set[str]:
        if not starts:
            return set()
        topics = [states[name].topic for name in sorted({name for name, _ in starts})]
        try:
            return find_with_records_from(self.cluster, topics, starts)
        except TargetError as error:  # resuming must not need the permission to read the target
            # A single offset is assumed to be a commit marker.
            found = {name for (name, number), start in starts.items() if states[name].ends[number] > start + 1}
            if found:
                self.warn(f"{error}; assuming that the records after the last checkpoint are committed")
            return found

    def _find_advancing(self, states: Mapping[str, _TargetState]) -> set[str]:
        """Return and report the targets whose checkpoints have changed since *states* were read."""
        records = self._read_progress(self.progress_topic, list(states))
        advancing = {name for name, state in states.items() if records.get(name, state.records) != state.records}
        if advancing:
            self.warn(f"another run is writing to {list_some(sorted(advancing))}, so the progress is out of date")
        return advancing

    def _inspect_contents(self, states: list[_TargetState]) -> None:
        """Set `contents` for the targets that are not empty."""
        topics = [state.topic for state in states]
        ends = {state.topic.name: state.ends for state in states}
        with_open_transaction = self.cluster.await_transactions(topics, ends, _BRIEF_WAIT_S)
        with_records = find_nonempty(self.cluster, topics)
        for state in states:
            name = state.topic.name
            if name in with_records:
                state.contents = "has records"
            elif name in with_open_transaction and self.is_fenced:
                state.contents = "has an open transaction"
            elif name in with_open_transaction:
                self.warn(f"{name} has an open transaction, which needs --append unless a run of this replay left it")

    def _resume(self, key: ReplayKey, state: _TargetState, history: TargetHistory) -> TargetHistory:
        check_not_truncated(key, history.replays[key], state.ends)
        if self.request.restart:
            self.warn(f"resuming the replay that an earlier --restart began in {key.target}")
        for warning in deletion_warnings(key, history.replays[key], state.starts):
            self.warn(warning)
        return history

    def _begin(self, key: ReplayKey, state: _TargetState, namesakes: Namesakes) -> TargetHistory:
        history = state.parse()
        if self.request.has_relative_time:
            check_relative_times(key, history.replays)
        if state.contents is not None:
            raise explain_not_empty(key, history.replays, state.contents, namesakes(key))
        for warning in overlap_warnings(key, history.replays):
            self.warn(warning)
        if not self.request.append:
            history.empty_ends = state.ends
        return history

    def _restart(self, state: _TargetState) -> TargetHistory:
        """Return the history that the target has once the restart record is stored. `planner.py` stores it."""
        name = state.topic.name
        if state.contents is not None:
            raise StartRefused(
                f"topic {name} {state.contents}, but --restart needs an empty one; delete the records of all its "
                "partitions (kafka-delete-records.sh), or omit --restart to resume an earlier replay"
            )
        if any(state.ends.values()) and self.request.groups is None:
            self.warn(f"group offsets in {name} refer to deleted records; --groups replaces those of archived groups")
        record = encode_restart(name, state.topic.topic_id, state.ends)
        history = state.parse(record)
        history.restart_record = record
        history.empty_ends = state.ends
        return history


# --- Compares a run with the earlier runs into its target. See `progress.py` for the whole rule and its terms.
# The checkpoints prevent duplicates only within one replay, and only while the target has what they describe. These
# functions detect the other cases, and word the refusals and warnings. They perform no I/O; `HistoryLoader`
# decides which of them apply.
#
#     Case                                                     Why it matters                                Result
#     the target ends below a replayed span                    resuming would leave records out              refusal
#     the target starts above a replayed span                  those records are not sent again              warning
#     committed records follow the last span                   their checkpoints may be lost                 warning
#     the target has records, but none from this replay        it may already have the selected ones         refusal
#     another producer has written since the target was empty  it may be a replay of the same records        warning
#     a relative time, such as `--since 1h`, is repeated       it is a new replay that overlaps the old one  refusal
#     another replay of the source may have the same records   the target may get duplicates                 warning
_MAX_LISTED = 3
_MAX_SELECTION_CHARS = 10_000


def _to_command_shape(key: ReplayKey) -> tuple[str, bool, bool]:
    """Return what all runs of one command have in common. The transactional id covers everything except the times."""
    return key.transactional_id, key.selection.since_ms is None, key.selection.until_ms is None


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
        is_same_command = _to_command_shape(other) == _to_command_shape(key)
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
