"""`tierd replay`: produces archived records into a running cluster."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from tierd.api import Archive
from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import TierdError
from tierd.base.text import counted
from tierd.cli.commands.replay.options import ReplayOptions, ReplaySteps
from tierd.cli.commands.replay.report import Report, print_refusal, print_settings_report
from tierd.cli.common.damage_advice import may_be_damage, print_damage_advice
from tierd.cli.common.decode_options import decode_options
from tierd.cli.common.options import PATH, consistent_option, dry_run_option, json_option, live_only_option
from tierd.cli.common.output import progress_bars
from tierd.cli.common.parameter_types import (
    BrokerListType,
    ByteRateType,
    ChoiceType,
    DurationType,
    IntegerType,
    ListType,
    RateType,
    flatten,
)
from tierd.cli.common.read_notes import print_message
from tierd.cli.common.record_options import archive_options, selection_options, topic_arguments
from tierd.cli.common.recoveries import open_for_preview, open_wal_inventory
from tierd.cli.common.thaw_options import Thaw, thaw_options
from tierd.config.topic_names import find_name_error, is_pattern, matches_any
from tierd.config.topic_precedence import is_internal
from tierd.kafka_client.client_properties import load_properties
from tierd.query.archive_reader import ArchiveReader, match_topics
from tierd.reader.inventory.archive_contents import has_recovery_points
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.wal.view_scope import WalReport
from tierd.recovery.replay.replayer import Replayer
from tierd.recovery.replay.request import ReplayRequest, ReplayResult, is_begun_without_selection, is_filtered
from tierd.recovery.replay.source_resolver import default_target
from tierd.recovery.replay.target_cluster import TargetCluster
from tierd.recovery.replay.target_settings import SettingsScope
from tierd.recovery.replay.topic_replay import ReplayContext, TopicReplay
from tierd.recovery.restore.archived_metadata import read_archived_access, read_metadata
from tierd.recovery.restore.target import CutChoice
from tierd.recovery.restore.topic_selection import Refusals
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.remote.format.topic_files import list_topic_keys
from tierd.status.text import age, size

if TYPE_CHECKING:
    from tierd.recovery.replay.consistent_cut import ReplayCut

_MAX_TIMEOUT_MS = 1_800_000
_MAX_REPLICAS = 32_767
_PROGRESS_TOPIC = "tierd-replay-progress"

_WalOpener = Callable[
    [BucketInventory, Sequence[str], Sequence[str]], AbstractContextManager[tuple[BucketInventory, WalReport | None]]
]
"""Takes an inventory, and the wanted and excluded topics. Yields one that includes the write-ahead log (WAL)."""


@click.command(epilog="Example: tierd replay orders -c tierd.toml --bootstrap kafka:9092")
@topic_arguments
@click.option("--bootstrap", "servers", metavar="HOST:PORT", type=BrokerListType(), required=True,
              help="Brokers of the target, with commas.")  # fmt: skip
@click.option(
    "--to-topic", metavar="NAME", help="Target of one topic; created if needed. Default: TOPIC without an id."
)
@click.option("--topic-prefix", metavar="TEXT", default="", help="Put this before the name of each target.")
@click.option("--replication-factor", "replicas", metavar="N", type=IntegerType(1, _MAX_REPLICAS),
              help="Replicas of new topics. Default: as archived, but at least the cluster's default.")  # fmt: skip
@selection_options
@decode_options
@consistent_option
@click.option("--assume-archived", metavar="TOPIC", type=ListType(), multiple=True, callback=flatten,
              help="Let the cut ignore this topic's recovery point; may be repeated.")  # fmt: skip
@live_only_option
@click.option("--standby", is_flag=True, help="Stop before open transactions, so that a later run can continue.")
@click.option("--append", is_flag=True, help="Add to a target that has other records.")
@click.option("--restart", is_flag=True, help="Begin again in a target whose records were all deleted.")
@click.option("--at-least-once", is_flag=True, help="Use no transactions; a failure may then duplicate records.")
@click.option("--skip-missing", is_flag=True, help="Continue after records that cannot be read; still exits with 1.")
@click.option("--groups/--no-groups", "all_groups", default=None,
              help="Translate and set the archived offsets of all groups. Default: on with --all.")  # fmt: skip
@click.option("--group", "groups", metavar="NAME", multiple=True, help="Like --groups, for one group; may be repeated.")
@click.option("--overwrite-offsets", is_flag=True, help="Also replace offsets that consumers have set in the target.")
@click.option("--acls", is_flag=True, help="Apply the archived ACLs and quotas, and list users that need a password.")
@click.option("--apply-settings", type=ChoiceType(SettingsScope),
              help="Send no records, but apply the postponed topic settings; all includes retention.")  # fmt: skip
@click.option("--rate", metavar="N", type=RateType(), help="Maximum records per second.")
@click.option("--bandwidth", metavar="BYTES", type=ByteRateType(1), help="Maximum bytes per second, such as 10MiB.")
@click.option(
    "--client-config",
    "properties_file",
    metavar="FILE",
    type=PATH,
    help="Client properties (librdkafka or Java): TLS, SASL.",
)
@click.option("-X", "properties", metavar="NAME=VALUE", multiple=True, help="Set a client property; may be repeated.")
@click.option(
    "--progress-topic",
    metavar="NAME",
    default=_PROGRESS_TOPIC,
    help=f"Topic in the target that stores the progress. Default: {_PROGRESS_TOPIC}.",
)
@click.option(
    "--timeout",
    "timeout_ms",
    metavar="DURATION",
    type=DurationType(1, _MAX_TIMEOUT_MS),
    default="15s",
    help="How long to wait for a response from the target. Default: 15s.",
)
@dry_run_option
@json_option
@thaw_options
@archive_options
def replay(archive: Archive, /, *, dry_run: bool, thaw: Thaw | None, **values: Any) -> int:
    """Produce archived records into a running Kafka cluster or tierd. TOPIC is a name or a pattern such as 'app.*'.

    Records keep their partition, order, key, headers and timestamp. Every target is checked before anything is written.
    Repeating the command resumes it, without duplicates for read_committed consumers. A topic that had no transactions
    gets no transaction markers, and no consumer sees duplicates in it.

    An archive of mirror or watch mode is replayed as it was at the cut: all partitions end at the same time, and each
    transaction is in all of its partitions or in none. Topics that Kafka had deleted by then are replayed only if they
    are named. Exits with 1 if a group's offsets do not match the cut. With a filter other than --until, there is no
    cut, and --all sets no group offsets.

    Retention and timestamp rules would delete or reject replayed records, so they are postponed. The output ends with
    the commands that apply them.
    """
    as_of_ms = click.get_current_context().params["as_of_ms"]
    options = ReplayOptions(**values, as_of_ms=as_of_ms, dry_run=dry_run or thaw is not None)
    options.check()
    command = _ReplayCommand(archive, options)
    if thaw is not None:
        return thaw.run(archive.reader.inventory.bucket, command.rehearse)
    if options.apply_settings is not None:
        return command.apply_settings(options.apply_settings)
    return command.run()


class _ReplayCommand:
    """The steps of one invocation whose options have been checked."""

    def __init__(self, archive: Archive, options: ReplayOptions) -> None:
        self._archive = archive
        self._options = options
        self._clock = SystemClock()
        self._inventory = archive.reader.inventory
        """It is not scanned yet, and lacks the records of the write-ahead log."""
        self._notes: dict[str, None] = {}
        """The notes that have been printed, in order."""
        self._cluster = self._start_connecting()
        self._options = options.with_cut(self._find_default_cut())
        self._request = self._options.build_request()

    def _find_default_cut(self) -> CutChoice:
        """Return what applies where no flag decides. A replay that has begun without a cut continues without one."""
        options, bucket = self._options, self._inventory.bucket
        if options.consistent is False or is_filtered(options.selection) or not has_recovery_points(bucket):
            return CutChoice(consistent=False, live_only=not self._archive.reader.include_deleted)
        if self._archive.reader.include_deleted or options.live_only is not None:
            return CutChoice(consistent=True, live_only=False)
        self._cluster.connect()
        if options.restart or not is_begun_without_selection(
            self._cluster, options.progress_topic, self._list_targets()
        ):
            return CutChoice(consistent=True, live_only=True)
        if options.consistent is None and not (options.apply_settings or options.standby or options.assume_archived):
            self._warn(
                "this replay was begun without a cut, and continues so; for exact results, use new target topics"
            )
        return CutChoice(consistent=False, live_only=False)

    def _list_targets(self) -> set[str]:
        """Return the targets of the selected topics by their original names, without scanning the archive."""
        options, bucket = self._options, self._inventory.bucket
        if options.to_topic is not None:
            return {options.to_topic}
        wanted, excluded = options.topics.wanted or ("*",), options.topics.excluded
        targets = set()
        for key in list_topic_keys(bucket.store, bucket.keys):
            is_wanted = matches_any(key.topic, wanted) or f"{key.topic}.{key.topic_id}" in wanted
            if is_wanted and not (matches_any(key.topic, excluded) or self._is_hidden(key.topic)):
                targets.add(options.topic_prefix + key.topic)
        return {name for name in targets if find_name_error(name) is None}

    def _is_hidden(self, name: str) -> bool:
        return is_internal(name) or name in (_PROGRESS_TOPIC, self._options.progress_topic)

    def run(self) -> int:
        """Replay the topics, print the report, and return the exit code."""
        with (
            self._open_context(open_wal_inventory) as (context, wal),
            progress_display(self._request, self._clock) as show_progress,
        ):
            results = self._choose_topics(context.archive)
            replayer = Replayer(context, show_progress)
            has_passed_checks = self._run_replayer(replayer, results)
        if not has_passed_checks:
            return self._refuse(results, replayer.refusals)
        if self._options.topics.single and results[0].error is not None:
            raise results[0].error
        code = self._build_report(context, replayer, results, wal).print(as_json=self._options.as_json)
        self._advise_on_damage(results, has_produced=any(map(self._has_produced, results)))
        return code

    def apply_settings(self, scope: SettingsScope) -> int:
        """Like `run`, for `--apply-settings`."""
        with self._open_context(open_wal_inventory) as (context, _):
            results = self._choose_topics(context.archive)
            replayer = Replayer(context, on_progress=lambda _: None)
            targets = replayer.apply_settings(results, scope)
        if targets is None:
            return self._refuse(results, replayer.refusals)
        options = self._options
        return print_settings_report(targets, list(self._notes), dry_run=options.dry_run, as_json=options.as_json)

    def _refuse(self, results: list[ReplayResult], others: Sequence[TierdError]) -> int:
        """Report all refusals. Only a run of several topics lists its refused topics, and the others raise."""
        of_topics = [result.error for result in results if result.error is not None]
        if self._options.topics.single or not of_topics:
            raise Refusals([*of_topics, *others]).join()
        code = print_refusal(results, others, has_acls=self._options.acls, as_json=self._options.as_json)
        self._advise_on_damage(results, has_produced=False)
        return code

    def rehearse(self, needed: NeededObjects) -> None:
        """Add the objects that `run` would read to *needed*, for `--thaw`."""
        with self._open_context(partial(open_for_preview, is_rehearsal=True)) as (context, wal):
            if wal is not None:
                needed.problems += wal.failures
            replayer = Replayer(context, on_progress=lambda _: None)
            results = self._choose_topics(context.archive)
            if self._options.apply_settings is None:
                replayer.rehearse(results, needed)
            elif replayer.apply_settings(results, self._options.apply_settings) is None:  # only its cut reads segments
                raise Refusals([*filter(None, (result.error for result in results)), *replayer.refusals]).join()

    def _warn(self, text: str) -> None:
        if text not in self._notes:
            self._notes[text] = None
            print_message("note", text)

    def _start_connecting(self) -> TargetCluster:
        """Return the client of the target. It connects in the background while the archive is scanned."""
        options = self._options
        properties = load_properties(options.properties_file, options.properties, self._warn)
        return TargetCluster(options.bootstrap, properties, options.timeout_ms / 1000, self._clock, self._warn)

    @contextmanager
    def _open_context(self, open_wal: _WalOpener) -> Iterator[tuple[ReplayContext, WalReport | None]]:
        """Open the archive with the records of its write-ahead log, and start reading its metadata."""
        options = self._options
        with (
            open_wal(self._inventory, self._list_read_topics(), options.topics.excluded) as (inventory, wal),
            stoppable_group(inventory.bucket) as (bucket, group),
        ):
            reader = ArchiveReader(inventory, include_deleted=self._archive.reader.include_deleted)
            new_decoder = options.decoding.load(reader) if options.decoding else None
            cut = self._create_cut(reader) if options.consistent else None
            metadata = None if cut else group.submit(read_metadata, bucket, options.selection.until_ms)
            access = group.submit(read_archived_access, bucket)
            context = ReplayContext(
                archive=reader if cut is None else cut.archive,
                cluster=self._cluster,
                request=self._request,
                cut=cut,
                metadata=metadata,
                access=access,
                clock=self._clock,
                warn=self._warn,
                new_decoder=new_decoder,
            )
            yield context, wal

    def _list_read_topics(self) -> tuple[str, ...]:
        """Return the patterns, or none for all topics. A record in the WAL may have its schema there too."""
        wanted = self._options.topics.wanted
        decoding = self._options.decoding
        if wanted and decoding is not None and decoding.schemas_topic is not None:
            return *wanted, decoding.schemas_topic
        return wanted

    def _create_cut(self, reader: ArchiveReader) -> ReplayCut:
        from tierd.recovery.replay.consistent_cut import ReplayCut

        options = self._options
        return ReplayCut(
            reader,
            options.selection,
            options.assume_archived,
            wanted=options.topics.wanted,
            excluded=options.topics.excluded,
            standby=options.standby,
            at_least_once=options.at_least_once,
            skip_missing=options.skip_missing,
        )

    def _choose_topics(self, reader: ArchiveReader) -> list[ReplayResult]:
        """Return an empty result for each selected topic, with the name of its target.

        An earlier topic `orders.ID` gets its original name only if it is named exactly, or with `--live-only`.
        """
        options = self._options
        topics = options.topics
        sources = match_topics(
            reader, topics.wanted, topics.excluded, self._warn, self._is_hidden, with_namesakes=bool(options.live_only)
        )
        given_names = {reader.topic(name).name: name for name in topics.wanted if not is_pattern(name)}
        results = []
        for source in sources:
            has_original_name = source.name in given_names or options.live_only
            name = default_target(source) if has_original_name else source.name
            target = options.to_topic or options.topic_prefix + name
            results.append(ReplayResult(given_names.get(source.name, source.name), target))
            if not has_original_name and name != source.original_name:
                self._warn(
                    f"topic {name} was replaced by a newer one of its name, but is replayed; --exclude-topic omits it"
                )
        return results

    def _run_replayer(self, replayer: Replayer, results: list[ReplayResult]) -> bool:
        try:
            return replayer.run(results)
        except KeyboardInterrupt:
            if not self._request.dry_run:
                self._warn("the same command resumes after the records that are committed")
            raise

    def _build_report(
        self, context: ReplayContext, replayer: Replayer, results: list[ReplayResult], wal: WalReport | None
    ) -> Report:
        cut_report = None
        if context.cut is not None:
            incomplete = [result.topic for result in results if result.error or result.unaccepted]
            missing = (gap for result in results for gap in result.missing)
            with_accepted_gaps = {f"{gap.topic}-{gap.partition}" for gap in missing if gap.is_accepted}
            cut_report = context.cut.report(incomplete, with_accepted_gaps, has_groups=self._options.has_groups)
        return Report(
            self._request,
            results,
            cut_report,
            list(self._notes),
            is_single=bool(self._options.topics.single),
            inventory=replayer.inventory,
            archived_access=context.access.result(),
            access=replayer.access,
            wal=wal,
            next_steps=ReplaySteps(self._options, results, replayer.access, context.cut).build(),
        )

    def _has_produced(self, result: ReplayResult) -> bool:
        """Return whether an earlier run has written to the target, or this one has created or written to it."""
        has_changed_target = bool(result.created or result.records) and not self._request.dry_run
        return bool(result.earlier_records) or has_changed_target

    def _advise_on_damage(self, results: list[ReplayResult], *, has_produced: bool) -> None:
        if any(map(_may_have_met_damage, results)):
            print_damage_advice(self._archive.settings, has_produced=has_produced)


def _may_have_met_damage(result: ReplayResult) -> bool:
    return may_be_damage(result.error) or any(gap.may_be_damage for gap in result.missing)


# --- The progress bar of `tierd replay`, which covers all topics.
# It follows what has been read from the archive, not what has been sent, so under a low rate limit it underestimates
# the time left.
_INTERVAL_MS = 200


@contextmanager
def progress_display(request: ReplayRequest, clock: Clock) -> Iterator[Callable[[Sequence[TopicReplay]], None]]:
    """Yield the function that updates it. Without a terminal, it does nothing, because measuring takes requests."""
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda _: None
        return
    # The bar measures stored bytes, which differ from the reported size by compression, markers and filters.
    with progress_bars(shows_bytes=False) as bars:
        task, due_ms = bars.add_task("checking", total=None, detail=""), 0

        def show(topics: Sequence[TopicReplay]) -> None:
            nonlocal due_ms
            if clock.monotonic_ms() < due_ms:
                return
            due_ms = clock.monotonic_ms() + _INTERVAL_MS
            details = [size(sum(topic.result.size_bytes for topic in topics))]
            if left_s := bars.tasks[0].time_remaining:
                details.append(f"{age(int(left_s * 1000))} left")
            if len(topics) > 1:
                details.append(f"{sum(topic.is_read for topic in topics)}/{len(topics)} topics")
            else:
                details.append(counted(topics[0].result.records, "record"))
            activity = "checking" if request.dry_run else "replaying"
            bars.update(
                task,
                description="scanning keys" if any(topic.is_scanning for topic in topics) else activity,
                completed=sum(topic.reader.done_bytes for topic in topics),
                total=sum(item.reader.done_bytes if item.result.error else item.reader.total_bytes for item in topics),
                detail=", ".join(details),
            )

        yield show
