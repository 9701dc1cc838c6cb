"""The command line of `tierd replay` as one value: its checks, and the request that it describes."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import UsageError
from tierd.base.text import OptionChanges, ShellCommand, counted, list_some
from tierd.cli.common.command_line import LOCATION_OPTIONS, parse_running_command
from tierd.cli.common.decode_options import Decoding
from tierd.cli.common.parameter_types import GivenTime
from tierd.cli.common.read_notes import print_message
from tierd.cli.common.record_options import TopicArguments
from tierd.cli.common.recoveries import STREAMS_ADVICE, NextStep, describe_retention_step, list_password_steps
from tierd.config.location_types import HostPort
from tierd.config.times import parse_time_ms
from tierd.config.topic_names import find_name_error
from tierd.query.records.not_covered import NotCoveredKind
from tierd.query.records.selection import Selection
from tierd.recovery.replay.group_offsets import GroupOutcome
from tierd.recovery.replay.request import AccessResult, ReplayRequest, ReplayResult, is_filtered
from tierd.recovery.replay.source_resolver import check_name
from tierd.recovery.replay.target_settings import SettingsScope
from tierd.recovery.restore.target import CutChoice, CutFlags

if TYPE_CHECKING:
    from tierd.recovery.replay.consistent_cut import ReplayCut


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayOptions:
    """The fields have the names of the command's parameters, whose help texts describe them."""

    topics: TopicArguments
    selection: Selection
    decoding: Decoding | None
    as_of_ms: int | None
    """As it was given, so it may be a relative time."""
    servers: tuple[HostPort, ...]
    to_topic: str | None
    topic_prefix: str
    replicas: int | None
    consistent: bool | None
    """Like `live_only`, None if neither form of the flag is given, until `with_cut` has decided."""
    assume_archived: tuple[str, ...]
    live_only: bool | None
    standby: bool
    append: bool
    restart: bool
    at_least_once: bool
    skip_missing: bool
    all_groups: bool | None
    groups: tuple[str, ...]
    overwrite_offsets: bool
    acls: bool
    apply_settings: SettingsScope | None
    rate: float | None
    bandwidth: int | None
    properties_file: Path | None
    properties: tuple[str, ...]
    progress_topic: str
    timeout_ms: int
    dry_run: bool
    as_json: bool

    @property
    def has_groups(self) -> bool:
        if self.groups or self.all_groups is not None:
            return bool(self.groups or self.all_groups)
        return not (self.topics.wanted or self.apply_settings or is_filtered(self.selection))

    @property
    def cut_flags(self) -> CutFlags:
        return CutFlags(consistent=self.consistent, live_only=self.live_only)

    def with_cut(self, default: CutChoice) -> ReplayOptions:
        """Return the options with *default* in place of the flags that are not given."""
        choice = self.cut_flags.choose(default, needs_cut=self.standby or bool(self.assume_archived))
        is_cut_needed = choice.live_only or self.apply_settings is None  # for settings, it only decides the topics
        return replace(self, consistent=choice.consistent and is_cut_needed, live_only=choice.live_only)

    @property
    def bootstrap(self) -> str:
        return ",".join(f"{server.scheme}://{server}" if server.scheme else str(server) for server in self.servers)

    def check(self) -> None:
        """Raise UsageError for an invalid name, and for options that cannot be combined."""
        self._check_names()
        self._check_single_topic_filters()
        self._check_flags()
        self._check_filters()

    def _check_names(self) -> None:
        check_name(self.progress_topic, "--progress-topic")
        if self.to_topic is not None:
            check_name(self.to_topic, "--to-topic", self.progress_topic)
        if find_name_error(f"{self.topic_prefix}x"):
            raise UsageError(
                "--topic-prefix must be shorter than a topic name, and have only letters, digits and . _ -"
            )
        if self.to_topic is not None and (self.topic_prefix or not self.topics.single):
            raise UsageError("--to-topic names the target of one topic; use only --topic-prefix to rename several")

    def _check_single_topic_filters(self) -> None:
        for_one_topic = {
            "--partition": self.selection.partitions,
            "--from-offset": self.selection.from_offset,
            "--to-offset": self.selection.to_offset,
            "--limit": self.selection.limit,
        }
        for option, value in for_one_topic.items():
            if value is not None and not self.topics.single:
                raise UsageError(f"{option} applies to one topic; name exactly one, or select with --since and --until")

    def _check_flags(self) -> None:
        if self.overwrite_offsets and not self.has_groups:
            raise UsageError("--overwrite-offsets requires --groups or --group")
        if self.groups and self.all_groups is False:
            raise UsageError("--group and --no-groups cannot be combined")
        self.cut_flags.check({"--standby": self.standby, "--assume-archived": self.assume_archived})
        if self.apply_settings and (self.has_groups or self.acls or self.standby or self.restart):
            raise UsageError(
                "--apply-settings changes nothing but settings, so it cannot be combined with --groups, --group, "
                "--acls, --standby or --restart"
            )
        if self.acls and self.standby:
            raise UsageError(
                "--acls and --standby cannot be combined: the standby would keep ACLs that the source revokes later; "
                "add --acls to the last run"
            )
        if self.standby and self.as_of_ms is not None:
            raise UsageError("--standby and --as-of cannot be combined: a later run would find no new records")
        if self.restart and self.append:
            raise UsageError("--restart and --append cannot be combined: --restart needs an empty target")

    def _check_filters(self) -> None:
        if self.decoding is not None and not self.selection.decoding:
            raise UsageError(
                f"a replay sends the original bytes, so {self.decoding.flags[0]} has an effect only with --where or "
                "--latest-per-key; omit it"
            )
        if self.selection.latest_per_key and self.has_groups:
            raise UsageError(
                "--latest-per-key cannot be combined with --groups or --group: a group's offset is a position in "
                "the full log, which is not replayed"
            )
        if self.selection.latest_per_key and self.append:
            print_message(
                "note", "--latest-per-key sends no tombstones, so the target keeps any other keys that it has"
            )

    def build_request(self) -> ReplayRequest:
        selection = self.selection
        if self.consistent:  # --until is the time of the cut, so that a later run continues the same replay
            selection = replace(selection, until_ms=None, max_lateness_ms=None)
        return ReplayRequest(
            selection=selection,
            has_relative_time=any(map(_is_relative, (selection.since_ms, selection.until_ms, self.as_of_ms))),
            progress_topic=self.progress_topic,
            append=self.append,
            restart=self.restart,
            at_least_once=self.at_least_once,
            skip_missing=self.skip_missing,
            dry_run=self.dry_run,
            records_per_s=self.rate,
            bytes_per_s=self.bandwidth,
            groups=self.groups if self.has_groups else None,
            overwrite_offsets=self.overwrite_offsets,
            replicas=self.replicas,
            acls=self.acls,
            live_only=bool(self.live_only),
        )


def _is_relative(time_ms: int | None) -> bool:
    return isinstance(time_ms, GivenTime) and parse_time_ms(time_ms.text, now_ms=0) != time_ms


# --- What the operator does after `tierd replay`, with commands that are variants of the running one.
_CONNECTION_OPTIONS = ("--bootstrap", "--client-config", "-X", "--timeout")
_TOPIC_OPTIONS = (
    *("--all", "--exclude-topic", "--to-topic", "--topic-prefix", "--progress-topic"),
    *("--include-deleted", "--as-of", "--until"),
)
_CUT_OPTIONS = ("--consistent", "--live-only", "--assume-archived", "--skip-missing")
_ALL_TOPICS_OPTIONS = ("--no-consistent", "--no-live-only")
_MAX_LISTED = 50


@dataclass(frozen=True, slots=True)
class ReplaySteps:
    """The steps after a run that has passed its checks."""

    options: ReplayOptions
    results: Sequence[ReplayResult]
    access: AccessResult | None
    cut: ReplayCut | None

    def build(self) -> list[NextStep]:
        """A standby has none, because its next step is the next run."""
        if self.options.dry_run or self.options.standby:
            return []
        is_usable = all(result.is_usable(skip_missing=self.options.skip_missing) for result in self.results)
        if not is_usable or (self.access is not None and self.access.errors):
            return [NextStep(self._describe_repetition(), [str(self._build_command())]), *self._list_alternatives()]
        return list(self._list_after_success())

    def _describe_repetition(self) -> str:
        notes = ((result.target, note) for result in self.results for note in result.not_covered)
        if replaced := sorted({target for target, note in notes if note.kind is NotCoveredKind.REPLACED}):
            names = list_some(replaced, _MAX_LISTED)
            return f"Delete {names} in the target cluster, and correct any other cause. Then repeat the command:"
        return "Correct the causes, and repeat the command:"

    def _build_command(self) -> ShellCommand:
        """Return the running command with absolute times, so that it selects the same records."""
        selection = self.options.selection
        times_ms = {"--since": selection.since_ms, "--until": selection.until_ms, "--as-of": self.options.as_of_ms}
        absolute = {name: str(int(time_ms)) for name, time_ms in times_ms.items() if time_ms is not None}
        return parse_running_command().with_options({**absolute, "--json": False})

    def _list_after_success(self) -> Iterator[NextStep]:
        options = self.options
        if marked := [result.target for result in self.results if result.final_marker is not None]:
            names = list_some(marked, _MAX_LISTED)
            description = f"Delete {names} in the target cluster, to remove the final marker. Then repeat the command:"
            yield NextStep(description, [str(self._build_command())])
        if self.access is not None:
            yield from list_password_steps(self.access.plan, options.bootstrap, options.properties_file)
        if count := self._count_postponed(SettingsScope.SAFE):
            topics = counted(count, "topic")
            description = f"After the last replay, and before producers start, apply the safe settings of {topics}:"
            yield NextStep(description, [self._format_settings_command(SettingsScope.SAFE)])
        if options.consistent and options.has_groups:
            yield NextStep(f"Start the applications. {STREAMS_ADVICE}")
        if count := self._count_postponed(SettingsScope.ALL):
            yield NextStep(describe_retention_step(count), [self._format_settings_command(SettingsScope.ALL)])

    def _count_postponed(self, scope: SettingsScope) -> int:
        return sum(scope in result.postponed for result in self.results)

    def _format_settings_command(self, scope: SettingsScope) -> str:
        running = self._build_command()
        cut_options = _CUT_OPTIONS if self.options.live_only else _ALL_TOPICS_OPTIONS  # they decide the topics
        carried = (*_TOPIC_OPTIONS, *cut_options, *LOCATION_OPTIONS, *_CONNECTION_OPTIONS)
        command = ShellCommand(running.program, running.arguments).with_options_of(running, carried)
        return str(command.with_options({"--apply-settings": scope}))

    def _list_alternatives(self) -> Iterator[NextStep]:
        """Yield the command that completes the rest without the topics, records and groups that have failed."""
        failed = [result for result in self.results if result.error or result.undecodable]
        remaining = [result for result in self.results if not (result.error or result.undecodable)]
        skips_missing = not self.options.skip_missing and any(result.unaccepted for result in remaining)
        changes = {**self._omit_topics(failed), **self._omit_groups(remaining)}
        if skips_missing:
            changes["--skip-missing"] = True
        if not remaining or not changes:
            return
        description = "If that is impossible, give up what has failed, and complete the rest"
        cut = self.cut
        if cut is not None and cut.may_move(omits_topics=bool(failed), skips_missing=skips_missing):
            changes["--until"] = str(cut.time.time_ms)  # at a later time, other topics may have the names
            if targets := [result.target for result in remaining if result.topic in cut.list_interleaved_topics()]:
                description += f". The cut may move, so first delete {list_some(targets, _MAX_LISTED)} in the target"
        yield NextStep(f"{description}:", [str(self._build_command().with_options(changes))])

    def _omit_topics(self, failed: Sequence[ReplayResult]) -> OptionChanges:
        options = self.options
        if not failed:
            return {}
        # With --live-only, another topic of the same name must not take its place.
        names = [item.target.removeprefix(options.topic_prefix) if options.live_only else item.topic for item in failed]
        assumed = [name for name in options.assume_archived if name not in {item.topic for item in failed}]
        return {"--exclude-topic": [*options.topics.excluded, *names], "--assume-archived": assumed}

    def _omit_groups(self, remaining: Sequence[ReplayResult]) -> OptionChanges:
        """A group that is named must have offsets in the *remaining* topics."""
        offsets = [item for result in remaining for item in result.groups]
        failed = {item.source.group for item in offsets if item.outcome in (GroupOutcome.FAILED, GroupOutcome.ACTIVE)}
        groups = sorted({item.source.group for item in offsets} - failed)
        if not failed and set(self.options.groups) <= set(groups):
            return {}
        return {
            "--groups": False,
            "--no-groups": not (groups or self.options.topics.wanted),
            "--group": groups,
            "--overwrite-offsets": self.options.overwrite_offsets and bool(groups),
        }
