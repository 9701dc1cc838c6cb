"""One run of `tierd replay`: checks all targets, sends the remaining records, and sets offsets and ACLs. Blocking."""

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import groupby

from tierd.archive.records.interleaved_read import InterleavedRead
from tierd.base.errors import Archived, TierdError
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.tools.replay.group_offsets import TargetOffsetCommitter
from tierd.tools.replay.pacing import RateLimit
from tierd.tools.replay.planner import ReplayPlanner, without_error
from tierd.tools.replay.request import AccessResult, ReplayResult
from tierd.tools.replay.settings_applier import SettingsApplier, TargetChange
from tierd.tools.replay.target_access import TargetAccess
from tierd.tools.replay.target_cluster import Offsets, TargetError
from tierd.tools.replay.target_groups import TargetGroups
from tierd.tools.replay.target_records import ProgressAppender, pass_markers
from tierd.tools.replay.target_settings import SettingsScope
from tierd.tools.replay.target_share_groups import TargetShareGroups
from tierd.tools.replay.topic_replay import ReplayContext, TopicReplay
from tierd.tools.replay.writer import Writer
from tierd.tools.restore.access_policy import summarize_access
from tierd.tools.thaw.needed_objects import NeededObjects
from tierd.tools.thaw.record_rehearsal import rehearse_read

_BRIEF_STEADY_S = 0.25
"""Longer than the time between two batches under a rate limit."""
_FENCED_RUN_S = 15
"""By then, a fenced run has reached its next commit."""


class Replayer:
    """Runs once. *on_progress* is called with all topics after each block of records."""

    def __init__(self, context: ReplayContext, on_progress: Callable[[Sequence[TopicReplay]], None]) -> None:
        self._context, self._request, self._on_progress = context, context.request, on_progress
        request, clock = context.request, context.clock
        rate = RateLimit(request.records_per_s, request.bytes_per_s, clock)
        self._writer = Writer(
            context.cluster,
            request.progress_topic,
            clock,
            rate=rate,
            at_least_once=request.at_least_once,
            append=request.append,
        )
        self._planner = ReplayPlanner(context, self._writer)
        self._topics: list[TopicReplay] = []
        self.access: AccessResult | None = None
        """Set by a run with `--acls` that has passed its checks."""

    @property
    def inventory(self) -> GroupInventory:
        """What the archive knows about the selected groups. The run must have passed its checks."""
        return self._planner.metadata.selected_inventory

    @property
    def refusals(self) -> Sequence[TierdError]:
        """Those that belong to no topic."""
        return self._planner.refusals.errors

    def run(self, results: list[ReplayResult]) -> bool:
        """Fill in *results*. Return False if one is refused or there are `refusals`. Nothing was written then.

        Raises TierdError only before anything is sent. Later errors are in the results.
        """
        planner = self._planner
        needed = self._writer.librdkafka_property
        if needed:
            self._context.warn(f"the client property {needed} needs librdkafka, which is slower than sending batches")
        if self._request.at_least_once:
            self._context.warn(
                "with --at-least-once, a retried batch may be stored twice, and after a failure the next run repeats "
                "the records since the last checkpoint, about 2 seconds of them"
            )
        with self._writer:
            topics = self._topics = planner.plan(results)
            has_passed = len(topics) == len(results) and not self.refusals
            is_fenced = has_passed and not self._request.dry_run
            # A librdkafka producer has its own threads and connections, so only one is open at a time.
            is_serial = is_fenced and needed is not None and len(topics) > 1
            if is_serial:
                for topic in topics:
                    self._writer.open(topic.key, topic.target).wait()  # fences, and closes the producer again
            elif is_fenced:
                planner.fence(topics)
            if topics:
                with planner.collect_refusal():
                    planner.load_progress(topics, is_fenced=is_fenced)
            access = self._check_access()
            if self.refusals or any(result.error for result in results):
                return False
            planner.create(topics)
            self._replay(is_serial=is_serial)
        if access is not None:
            self.access = access.apply()
        return True

    def apply_settings(self, results: list[ReplayResult], scope: SettingsScope) -> list[TargetChange] | None:
        """Change only the settings of the targets, in place of `run`. Return None where that returns False."""
        with self._writer:
            applier = SettingsApplier(self._context, self._planner, scope)
            applier.check(results)
        if self.refusals or any(result.error for result in results):
            return None
        applier.apply()
        return applier.targets

    def rehearse(self, results: list[ReplayResult], needed: NeededObjects) -> None:
        """Add what `run` would read to *needed*, without running it.

        Raises the first error of a topic that fails its checks.
        """
        with self._writer:
            if topics := self._planner.plan(results, is_rehearsal=True):
                self._planner.load_progress(topics, is_fenced=False)
        self._planner.refusals.raise_all()
        for result in results:
            if result.error is not None and not isinstance(result.error, Archived):
                raise result.error
        for topic in without_error(topics):
            rehearse_read(needed, topic.reader, skip_missing=self._request.skip_missing)
            topic.translate_offsets()  # reads records that earlier runs have sent
            skipped = (item for item in topic.result.skipped_earlier if not item.is_accepted)
            needed.problems += (f"skipped by an earlier run into this target: {item}" for item in skipped)

    def _check_access(self) -> TargetAccess | None:
        """Check the ACLs and quotas to apply to the target. Without `--acls`, only say what the archive has."""
        planner = self._planner
        if not self._request.acls:
            for line in summarize_access(self._context.access.result()):
                self._context.warn(line)
        elif planner.topics:
            with planner.collect_refusal():
                return TargetAccess(self._context, planner.topics, planner.metadata.list_groups())
        return None

    def _replay(self, *, is_serial: bool) -> None:
        """An error that belongs to no topic, such as an outage, fails each one that has work left."""
        try:
            self._send_all(is_serial=is_serial)
            self._set_offsets([topic for topic in without_error(self._topics) if topic.offsets])
        except TierdError as error:
            for topic in without_error(self._topics):
                if topic.offsets or not topic.is_read:
                    topic.result.error = error

    def _send_all(self, *, is_serial: bool) -> None:
        """A record may refer to a schema, so a registry's topic ends before any other topic begins."""
        topics = sorted(without_error(self._topics), key=_has_schemas, reverse=True)
        if is_serial:
            for topic in topics:
                self._planner.fence([topic])  # another run may have written since the first fence
                self._planner.load_progress([topic], is_fenced=True, is_after_create=True)
                self._send(without_error([topic]))
        else:
            for _, stage in groupby(topics, _has_schemas):
                self._send(list(stage))

    def _send(self, topics: Sequence[TopicReplay]) -> None:
        try:
            self._read(topics)
        except TierdError:
            self._finish(topics)
            raise
        self._finish(topics)

    def _read(self, topics: Sequence[TopicReplay]) -> None:
        self._await_fenced_runs([topic for topic in topics if topic.plain_writes is not None])
        for topic in topics:
            with topic.result.catch():
                topic.read_tails()
                topic.prepare(partial(self._on_progress, self._topics))
        for topic in without_error(topics):
            with topic.result.catch():
                topic.begin(self._writer)
        topics = without_error(topics)
        readers = [(topic.reader, topic.rules) for topic in topics]
        read = InterleavedRead(readers, skip_missing=self._request.skip_missing)
        with closing(read.events()) as events:
            for index, event in events:
                topic = topics[index]
                with topic.result.catch():
                    if isinstance(event, TierdError):
                        raise event
                    if event is None:
                        topic.end_read()
                    else:
                        topic.send(event)
                if event is None or topic.result.error is not None:
                    read.drop(index)
                    topic.end()
                self._on_progress(self._topics)

    def _await_fenced_runs(self, topics: Sequence[TopicReplay]) -> None:
        """Wait until earlier runs have stopped sending plain records, and update the end offsets of the targets."""
        if not topics or self._request.dry_run:
            return
        writer = self._writer
        shares_sequences = not writer.librdkafka_property and all(
            topic.plain_writes and topic.plain_writes.producer for topic in topics
        )
        steady_s = _BRIEF_STEADY_S + (0 if shares_sequences else writer.commit_interval_s)
        ends = {topic.target.name: topic.history.end_offsets for topic in topics}
        targets = [topic.target for topic in topics]
        steady = self._context.cluster.await_steady_ends(targets, ends, steady_s, _FENCED_RUN_S)
        for topic in topics:
            topic.history.end_offsets = steady[topic.target.name]

    def _finish(self, topics: Sequence[TopicReplay]) -> None:
        for topic in topics:
            topic.end()
        for topic in topics:
            with topic.result.catch():
                topic.wait()
        self._explain_deleted_targets(topics)
        for topic in without_error(topics):
            with topic.result.catch():
                topic.check_log_end()

    def _explain_deleted_targets(self, topics: Sequence[TopicReplay]) -> None:
        """Replace the write errors of targets that no longer exist. A producer sees only that they have no leader."""
        failed = [topic.result for topic in topics if topic.writer and isinstance(topic.result.error, TargetError)]
        if not failed:
            return
        with suppress(TargetError):
            existing = self._context.cluster.describe_topics(result.target for result in failed)
            for result in (item for item in failed if item.target not in existing):
                result.error = TierdError(
                    f"topic {result.target} no longer exists in the target cluster; the same command creates it again "
                    "and replays from the beginning"
                )

    def _find_marker_ends(self, topics: Sequence[TopicReplay]) -> Offsets:
        """Return the offsets after the markers that follow the last spans, where there may be any."""
        span_ends = {topic.target.name: found for topic in topics if (found := topic.find_ends_before_markers())}
        if not span_ends:
            return {}
        targets = [topic.target for topic in topics if topic.target.name in span_ends]
        committed = {(topic.target.name, number) for topic in topics for number in topic.committed_partitions}
        return pass_markers(self._context.cluster, targets, span_ends, committed)

    def _set_offsets(self, topics: Sequence[TopicReplay]) -> None:
        request, cluster = self._request, self._context.cluster
        progress = ProgressAppender(cluster, request.progress_topic)
        ends = self._find_marker_ends(topics)
        offsets = [topic.translate_offsets(ends.get(topic.target.name)) for topic in topics]
        if (cut := self._context.cut) is not None:
            translations = (pair for item in offsets for pair in item.translations.items())
            cut.record_approximate(entry.group for entry, found in translations if found and not found.is_exact)
        consumer_groups = TargetGroups(cluster, self.inventory.streams_groups)
        for is_share in (False, True):
            committer = TargetOffsetCommitter(
                groups=TargetShareGroups(cluster) if is_share else consumer_groups,
                progress=progress,
                overwrite=request.overwrite_offsets,
                dry_run=request.dry_run,
            )
            committed = committer.commit([item.select(is_share=is_share) for item in offsets])
            for result in (topic.result for topic in topics):
                result.groups = sorted([*result.groups, *committed[result.target]], key=lambda item: item.source)


def _has_schemas(topic: TopicReplay) -> bool:
    return topic.has_schemas
