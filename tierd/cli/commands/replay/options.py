"""The command line of `tierd replay` as one value: its checks, and the request that it describes."""

from dataclasses import dataclass, replace
from pathlib import Path

from tierd.archive.records.selection import Selection
from tierd.base.errors import UsageError
from tierd.cli.common.decode_options import Decoding
from tierd.cli.common.parameter_types import GivenTime
from tierd.cli.common.read_notes import print_message
from tierd.cli.common.topic_arguments import TopicArguments
from tierd.config.location_types import HostPort
from tierd.config.times import parse_time_ms
from tierd.config.topic_names import find_name_error
from tierd.tools.replay.request import ReplayRequest, is_filtered
from tierd.tools.replay.source_policy import check_name
from tierd.tools.replay.target_settings import SettingsScope
from tierd.tools.restore.cut_flags import CutChoice, CutFlags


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
