"""What the operator does after `tierd replay`, with commands that are variants of the running one."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tierd.archive.records.not_covered import NotCoveredKind
from tierd.base.shell_command import OptionChanges, ShellCommand
from tierd.base.text import counted, list_some
from tierd.cli.commands.replay.options import ReplayOptions
from tierd.cli.common.command_line import LOCATION_OPTIONS, parse_running_command
from tierd.cli.common.next_steps import STREAMS_ADVICE, NextStep, describe_retention_step, list_password_steps
from tierd.tools.replay.group_offsets import GroupOutcome
from tierd.tools.replay.request import AccessResult, ReplayResult
from tierd.tools.replay.target_settings import SettingsScope

if TYPE_CHECKING:
    from tierd.tools.replay.consistent_cut import ReplayCut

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
