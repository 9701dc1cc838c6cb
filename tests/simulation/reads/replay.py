"""`tierd replay` into a model of a cluster: killed, overtaken by a second run, and resumed on a later archive."""

import shlex
from collections import defaultdict

from simulation.kernel import Violation, kernel
from simulation.reads.cuts import check_consistent, check_omitted, is_in_doubt
from simulation.reads.frozen_archive import EXIT_FAILED, EXIT_REFUSED, Report, parse_document
from simulation.reads.omissions import Output
from simulation.reads.selection import Selection
from simulation.reads.state_output import StateOutput
from simulation.target import clients
from simulation.target.cluster import TargetCluster

_ATTEMPTS = 3
"""A run without faults still fails if a late request of an earlier run fences it, or if a day passes."""
_DRY_RUN_S = 300
_LATE_REQUEST_S = 5
"""After this time, no request of an ended run takes effect."""


class Replay:
    """All runs of one replay. *advance* returns the frozen archive for the next run.

    *search* is a topic and its selection. By default, the replay chooses them.
    """

    def __init__(self, archive, rng, commits, advance, *, is_consistent=False, search=None):
        self._archive = archive
        self._rng = rng
        self._commits = commits
        self._advance = advance
        self._is_consistent = is_consistent
        self._target = TargetCluster(rng)
        self._topics = archive.topics
        self._selection = Selection()
        self._names = ["--all"]
        self._target_names = {}
        """By topic id, where they differ from the names in the archive."""
        self._flags = ["--groups"] * (rng.random() < 0.5)
        if is_consistent:
            self._flags.append("--consistent")
            if rng.random() < 0.5:
                self._select_live()
        else:
            self._flags += [flag for flag, share in _SHARES_OF_FLAGS.items() if rng.random() < share]
            if search:
                self._select(*search)
            elif rng.random() < 0.4:
                topic = rng.choice(archive.topics)
                self._select(topic, Selection.choose(rng, topic))
        self._flags += rng.choice([[], [], ["--rate", 20], ["--rate", 100]])
        self._flags += rng.choice([[], [], ["-X", "batch.size=150"]])
        self._reader = " ".join(map(str, ["replay", *self._names[:1], *self._selection.words, *self._flags]))
        self._next_steps = []
        self._earlier_topics = []
        self._outputs = defaultdict(self._create_output)

    def _select(self, topic, selection):
        self._topics = [topic]
        self._selection = selection
        self._names = [topic.name, "--to-topic", topic.name]
        if selection.latest_per_key and "--groups" in self._flags:
            self._flags.remove("--groups")
        selection.count("replay")

    def _select_live(self):
        """A dry run names the topics, and every later run must have the same ones."""
        words = "--all", *self._archive.exclusions, "--bootstrap", self._target.address
        process = self._archive.start("replay", *words, *self._archive.cut_options, "--dry-run")
        process.wait(_DRY_RUN_S)
        document = {} if process.is_alive else parse_document(process)
        if "topics" not in document:
            return
        targets = {row["topic"]: row["target"] for row in document["topics"]}
        live = [topic for topic in self._topics if topic.name in targets]
        check_omitted("replay --live-only", self._topics, live, document["consistent"])
        self._topics = live
        self._target_names = {topic.id: targets[topic.name] for topic in live}
        self._flags.append("--live-only")

    def _list_flags(self):
        """Return `_flags` for the command line, which names only what differs from the defaults."""
        defaults = ["--consistent", *["--live-only"] * self._is_consistent, *["--groups"] * (self._names == ["--all"])]
        turned_off = [flag.replace("--", "--no-") for flag in defaults if flag not in self._flags]
        return [*(flag for flag in self._flags if flag not in defaults), *turned_off]

    def _name_target(self, topic):
        return self._target_names.get(topic.id, topic.name)

    def _create_output(self):
        if self._selection.latest_per_key:
            return StateOutput(self._reader, self._selection, self._flags, has_progress=self._has_progress)
        return Output(self._reader, self._selection)

    def _has_progress(self):
        return bool(self._target.read_committed("tierd-replay-progress", 0))

    def check(self):
        rng = self._rng
        is_standby = self._is_consistent and rng.random() < 0.6
        standby = ["--standby"] * is_standby
        for _ in range(rng.randint(0, 4)):
            rng.choice([self._run_interrupted] * 5 + [self._run_overtaken, self._run])(*standby)
            can_continue = is_standby or not self._is_consistent  # only a standby can continue to a later cut
            if can_continue and "--live-only" not in self._flags:
                self._follow(self._advance())
        if "--groups" not in self._flags and not self._selection.latest_per_key:
            self._run(*standby)  # the offsets are then inside the spans that the checkpoints describe
            self._flags.append("--groups")
        self._run()
        if rng.random() < 0.2:
            self._apply_settings()

    def check_rerun(self):
        """Complete one run, and another on the next archive."""
        self._run()
        self._follow(self._advance())
        self._run()

    def _apply_settings(self):
        """The printed commands change nothing but settings, and leave none to apply."""
        commands = [shlex.split(command) for step in self._next_steps for command in step["commands"]]
        commands = [words[1:] for words in commands if "--apply-settings" in words]
        if not commands:
            return
        kernel.sleep(_LATE_REQUEST_S)
        before = self._read_target()
        for words in (*commands, commands[-1]):
            process = self._archive.run(*words)
            if process.exit_code != 0:
                raise Violation(
                    f"3: {words}, printed by {self._reader}, exited with {process.exit_code}: {process.err}"
                )
        if any(row["applied"] for row in parse_document(process)["topics"]) or self._read_target() != before:
            raise Violation(
                f"3: {commands}, printed by {self._reader}, changed records or left settings: {process.out}"
            )
        kernel.count("replay --apply-settings")

    def _follow(self, archive):
        """An operator must delete the target of a topic that was replaced. The replay keeps the old archive instead."""
        if self._selection.latest_per_key and archive is not self._archive:
            kernel.sleep(_LATE_REQUEST_S)  # otherwise it is unknown which archive has given the end offsets
            self._read_target()
        later = archive.topics if "--all" in self._names else [archive.find(self._topics[0].id)]
        if {(topic.name, topic.id) for topic in self._topics} <= {(one.name, one.id) for one in later if one}:
            self._archive = archive
            self._earlier_topics += self._topics
            self._topics = later

    def _prepare(self, *flags):
        """Return the command line of the next run."""
        for topic in self._topics:
            self._outputs[topic.id].add_run(topic)
            if self._is_consistent:
                self._outputs[topic.id].add_hidden(topic)
            self._target.add_partitions(self._name_target(topic), len(topic.offsets))
        options = *self._selection.words, *self._list_flags(), *self._archive.cut_options * self._is_consistent, *flags
        exclusions = self._archive.exclusions if "--all" in self._names else ()
        return "replay", *self._names, *exclusions, "--bootstrap", self._target.address, *options

    def _run_interrupted(self, *flags):
        self._target.failure_rate = self._rng.choice([0, 0.03, 0.1])
        process = self._archive.run_interrupted(*self._prepare(*flags), max_steps=self._rng.choice([10, 25]))
        self._target.failure_rate = 0
        self._check_run(process)

    def _run_overtaken(self, *flags):
        """Freeze a run, and thaw it during or after the next one."""
        if "--at-least-once" in self._flags:
            return
        first = self._archive.start(*self._prepare(*flags))
        first.interrupt(self._rng.randrange(40), first.freeze)
        while first.is_alive and not first.is_frozen:
            kernel.sleep(0.1)
        second = self._archive.start(*self._prepare(*flags))
        second.interrupt(self._rng.randrange(40), first.thaw)
        self._archive.finish(second)
        first.thaw()
        self._archive.finish(first)
        kernel.count("replay: two runs at once")
        self._read_target()

    def _run(self, *flags):
        for _ in range(_ATTEMPTS):
            process = self._archive.run(*self._prepare(*flags))
            if self._check_run(process):
                return
            if self._is_consistent and (process.exit_code == EXIT_REFUSED or self._is_damaged()):
                kernel.count("replay --consistent: refused")
                return
            if "cannot prove" in process.err and self._lacks_earlier_records():
                kernel.count("replay: refused, because the archive has lost its tail")
                return
            kernel.sleep(10)
        raise Violation(f"3: {self._reader} exited with {process.exit_code}: {process.err}")

    def _lacks_earlier_records(self):
        """Whether the archive has lost a record that an earlier run may have written after its last checkpoint."""
        current = {topic.id: topic.read().records for topic in self._topics}
        return any(
            record not in current[topic.id][partition]
            for topic in self._earlier_topics
            for partition, records in topic.read().records.items()
            for record in records
        )

    def _is_damaged(self):
        return self._archive.ledger.damaged_objects or any(topic.read().report.missing for topic in self._topics)

    def _check_run(self, process):
        """Return whether the run has come to its end in all topics."""
        written = self._read_target()
        document = parse_document(process)
        if "complete" not in document or "refused" in document:
            return False
        results = {result["topic"]: result for result in document.get("topics", [document])}
        self._next_steps = document["next_steps"]
        if "--live-only" in self._flags and results.keys() != {topic.name for topic in self._topics}:
            raise Violation(f"9: {self._reader} selected {list(results)}, unlike its dry run")
        for topic in self._topics:
            if not results[topic.name].get("error"):
                self._check_topic(topic, results[topic.name], written[topic], document["consistent"])
        if any(result.get("error") for result in results.values()):
            if process.exit_code == 0:
                raise Violation(f"8: {self._reader} exited with 0 after an error: {results}")
            return False
        is_inexact = "--groups" in self._flags and self._is_consistent and document["consistent"]["inexact_groups"]
        is_inexact = is_inexact or (self._is_consistent and is_in_doubt(document["consistent"]))
        fell_back = self._is_consistent and any(row["is_avoided"] for row in document["consistent"]["absent"])
        if process.exit_code != (EXIT_FAILED if is_inexact or fell_back or self._has_problem(results) else 0):
            raise Violation(f"3: {self._reader} exited with {process.exit_code}: {process.err}")
        if self._is_consistent:
            records = {topic: _without_positions(written[topic]) for topic in self._topics}
            check_consistent(self._reader, self._topics, records, document["consistent"])
        for flag in (flag for flag in ("--consistent", "--live-only", *_SHARES_OF_FLAGS) if flag in self._flags):
            kernel.count(f"replay {flag}")
        is_resumed = any(result["earlier_records"] and result["records"] for result in results.values())
        kernel.count("replay: resumed" if is_resumed else "replay: complete")
        return True

    def _has_problem(self, results):
        outcomes = {row["outcome"] for result in results.values() for row in result["groups"]}
        for result in results.values():
            notes = Report()
            notes.add_notes(result["not_covered"])
            if result["unevaluated"] or notes.choose_exit_code(self._selection):
                return True
        return "failed" in outcomes or any(not row["is_accepted"] for one in results.values() for row in one["missing"])

    def _read_target(self):
        """Return, by topic and partition, the offset in the target and the source's record of what is committed."""
        written = {}
        for topic in self._topics:
            output = self._outputs[topic.id]
            written[topic] = {
                partition: self._match(
                    topic, partition, self._target.read_committed(self._name_target(topic), partition)
                )
                for partition in topic.offsets
            }
            output.check_written(_without_positions(written[topic]))
        return written

    def _match(self, topic, partition, records):
        """Pair each record of the target with the next one of the source that has its timestamp, key and value."""
        selected = sorted(self._outputs[topic.id].selected[partition], key=lambda record: record.offset)
        pairs = []
        for record in records:
            equal = [other for other in selected if other[1:] == record[1:]]
            if not equal:
                raise Violation(f"2: {self._reader} wrote {record} to {topic}-{partition}, which it has not selected")
            later = [other for other in equal if not pairs or other.offset > pairs[-1][1].offset]
            is_repeated = "--at-least-once" in self._flags and any(source in equal for _, source in pairs)
            is_next = later and (not pairs or selected.index(later[0]) == selected.index(pairs[-1][1]) + 1)
            if is_next or not is_repeated:
                pairs.append((record.offset, (later or equal)[0]))
        return pairs

    def _check_topic(self, topic, result, written, cut):
        stops_at_missing = "--skip-missing" not in self._flags and not self._selection.latest_per_key
        report = Report.from_document(result, stops_at_missing=stops_at_missing)
        records = _without_positions(written)
        if cut is None:
            self._outputs[topic.id].check_complete(records, report)
        else:
            self._check_prefix(topic, records, report)
        if (self._is_schema_log(topic) and written[0]) or not self._had_transactions(topic):
            self._check_no_markers(topic, result)
        name = self._name_target(topic)
        rows = {(row["group"], row["partition"]): row for row in result["groups"]}
        for partition, pairs in written.items():
            for group in self._commits.GROUPS:
                row = rows.get((group, partition))
                offset = self._target.group_offsets[group].get((name, partition))
                where = f"{self._reader} gives {group} offset {offset} in {topic}-{partition}"
                if offset is not None:
                    kernel.count("replay: group offset")
                    unread = {one[1:] for one in self._target.read_committed(name, partition) if one[0] >= offset}
                    passed = [record for at, record in pairs if at < offset and record[1:] not in unread]
                    self._commits.require_read(where, group, topic, partition, passed, self._find_groups_ms(row, cut))
                self._check_translation(where, (group, topic.id, partition), row, offset, pairs)
                self._check_no_lag(where, row, offset, pairs, self._target.topics[name].partitions[partition])

    def _is_schema_log(self, topic):
        """A lost segment may hide the records by which a run recognizes it."""
        return len(topic.offsets) == 1 and clients.is_schema_log(topic.id) and not self._is_damaged()

    def _had_transactions(self, topic):
        return self._archive.ledger.had_transactions(topic.ledger_name)

    def _check_no_markers(self, topic, result):
        """Not even a killed or overtaken run leaves one."""
        partitions = self._target.topics[self._name_target(topic)].partitions
        if result["final_marker"] is not None or any(item.end != len(item.read_committed()) for item in partitions):
            raise Violation(f"3: {self._reader} wrote a marker or an aborted record to {topic}: {result}")
        kernel.count("replay: no markers")

    def _check_no_lag(self, where, row, offset, pairs, partition):
        """A group that has read every replayed record is at the end of the target, after any marker."""
        if row is None or row["outcome"] not in ("set", "unchanged") or "--at-least-once" in self._flags:
            return
        if pairs and not row["lowered"] and pairs[-1][1].offset < row["source_offset"] and offset != partition.end:
            raise Violation(f"10: {where}, which ends at {partition.end}, although it had no lag: {row}")

    def _find_groups_ms(self, row, cut):
        """Return the time after which the group's commits do not count."""
        if row is None or row["outcome"] not in ("set", "unchanged"):
            return None
        return cut["time_ms"] if cut else self._selection.until

    def _check_translation(self, where, place, row, offset, pairs):
        """The group continues with the first record that it has not read, unless the report says otherwise."""
        archived = self._archive.group_offsets.get(place)
        is_current = not self._is_consistent and self._selection.until is None
        is_selected = self._selection.partition in (None, place[2])
        if is_current and is_selected and "--groups" in self._flags and archived != (row and row["source_offset"]):
            raise Violation(f"10: {where}. The archive has {archived}, and the report {row}")
        if row is None or row["outcome"] not in ("set", "unchanged"):
            return
        if offset != row["target_offset"]:
            raise Violation(f"10: {where}, but reports {row}")
        repeated = [record for at, record in pairs if at >= offset and record.offset < row["source_offset"]]
        if repeated and row["exact"] and "--at-least-once" not in self._flags:
            raise Violation(f"10: {where}, so it reads {repeated[0]} again: {row}")

    def _check_prefix(self, topic, written, report):
        """Before its last record, a partition may lack only whole transactions."""
        for partition, records in written.items():
            kept = {entry.transaction for entry in map(topic.find_entry, records) if entry}
            for record in topic.read().records[partition]:
                is_before_end = records and record.offset < records[-1].offset
                if is_before_end and record not in records and not report.is_missing(partition, record.offset):
                    entry = topic.find_entry(record)
                    if entry and (entry.transaction is None or entry.transaction in kept):
                        raise Violation(f"9: {self._reader} lacks {record} of {topic}-{partition}: {report}")


_SHARES_OF_FLAGS = {"--skip-missing": 0.4, "--at-least-once": 0.12}


def _without_positions(written):
    return {partition: [record for _, record in pairs] for partition, pairs in written.items()}
