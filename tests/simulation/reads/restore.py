"""`tierd restore`: interrupted and resumed, to a time, to offsets, and to a consistent cut."""

import json
import math
import shutil
import struct
from contextlib import suppress
from io import BytesIO

import zstandard

from simulation.kafka.formats import decode_batches
from simulation.kernel import Violation, kernel
from simulation.readers import read_committed
from simulation.reads.cuts import CLOCK_SKEW_MS, check_consistent, is_in_doubt, require_whole_transactions
from simulation.reads.frozen_archive import EXIT_FAILED, EXIT_REFUSED, Missing, Report, parse_document
from simulation.reads.omissions import require_end_noted
from simulation.reads.selection import choose_time
from simulation.wal import objects


class Restore:
    """One restore of all topics. At most one of *has_offsets* and the other options may be set."""

    def __init__(self, archive, rng, commits, *, is_consistent=False, has_until=False, has_offsets=False):
        self._archive = archive
        self._rng = rng
        self._commits = commits
        self._root = archive.bucket.root / f"restored-{next(kernel.ids):08d}"
        self._is_consistent = is_consistent
        self._until_ms = self._choose_time() if has_until else None
        self._stops = self._choose_stops() if has_offsets else {}
        self._options = ["--until", self._until_ms] * has_until
        self._options += ["--offsets", self._root / "offsets.json"] * has_offsets
        self._command = ["restore", *["--consistent"] * is_consistent, *self._options]
        """Names the kind of restore in failures and counts."""
        self._reader = " ".join(map(str, [*self._command, self._stops or ""])).strip()
        self._document = None

    def _choose_time(self):
        by_partition = self._rng.choice(self._archive.topics).read().records
        return choose_time(self._rng, self._archive, [one for records in by_partition.values() for one in records])

    def _choose_stops(self):
        return {
            (topic.name, partition): self._rng.choice([-1, self._rng.randint(offsets.start, offsets.stop)])
            for topic in self._archive.topics
            for partition, offsets in topic.offsets.items()
        }

    def check(self):
        self._root.mkdir()
        rows = [{"topic": topic, "partition": number, "offset": stop} for (topic, number), stop in self._stops.items()]
        (self._root / "offsets.json").write_text(json.dumps({"partitions": rows}))
        # For Kafka, the restore aborts open transactions itself.
        words = "restore", "--to", self._root / "data", "--zookeeper-broker", 1, *self._archive.exclusions
        words += (*self._options, "--no-live-only" if self._is_consistent else "--no-consistent")  # for all topics
        words += (*self._archive.cut_options,) * self._is_consistent
        for _ in range(self._rng.choice([0, 0, 1, 2])):
            process = self._archive.run_interrupted(*words, max_steps=self._rng.choice([20, 200]))
            if "partitions" in parse_document(process):
                break
            if has_completed(self._root):  # it was killed before it could print its result
                for directory in ("data", "data.tierd"):
                    shutil.rmtree(self._root / directory)
        else:
            process = self._archive.run(*words)
        self._document = parse_document(process)
        label = " ".join(word for word in map(str, self._command) if word[0] in "r-")
        if "partitions" in self._document:
            kernel.count(label)
            self._check_result(process.exit_code)
        elif (self._is_consistent and process.exit_code == EXIT_REFUSED) or self._is_damaged():
            kernel.count(f"{label}: refused")
        else:
            raise Violation(f"3: {self._reader} exited with {process.exit_code}: {process.err}")
        shutil.rmtree(self._root)

    def _is_damaged(self):
        has_loss = any(topic.has_gap or topic.read(is_committed=False).report.missing for topic in self._archive.topics)
        return has_loss or bool(self._archive.ledger.damaged_objects)

    def _has_unknown_outcome(self):
        """Such a transaction is missing only from a read_committed read."""
        return any(topic.read().report.missing for topic in self._archive.topics)

    def _check_result(self, exit_code):
        topics = self._archive.topics
        cut = self._document["consistent"]
        is_inexact = self._is_consistent and bool(cut["inexact_groups"] or is_in_doubt(cut))
        has_cause = exit_code == EXIT_FAILED and (is_inexact or self._is_damaged() or self._has_unknown_outcome())
        if not has_cause and (exit_code != 0 or is_inexact):
            raise Violation(f"3: {self._reader} exited with {exit_code}: {self._document}")
        rows = {(row["source_id"], row["partition"]): row for row in self._document["partitions"]}
        if lacking := {(topic.id, partition) for topic in topics for partition in topic.offsets} - rows.keys():
            raise Violation(f"8: {self._reader} lacks the partitions {lacking}")
        restored = {
            topic: {partition: self._check_partition(topic, rows[topic.id, partition]) for partition in topic.offsets}
            for topic in topics
        }
        cut_ms = self._until_ms
        if self._is_consistent:
            cut_ms = self._document["consistent"]["time_ms"]
            check_consistent(self._reader, topics, restored, self._document["consistent"])
        elif self._options and not self._is_damaged():
            require_whole_transactions(self._reader, topics, restored, _is_readable)
        self._check_groups(restored, rows, cut_ms)

    def _check_partition(self, topic, row):
        """Return the committed records of the restored partition."""
        partition = row["partition"]
        batches, records = read_partition(self._root / "data" / f"{row['topic']}-{partition}", row["log_start"])
        reference = topic.read()
        report = Report(missing=[Missing(partition, lost["start"], lost["stop"] or math.inf) for lost in row["lost"]])
        report.add_notes(note for note in self._document["not_covered"] if note["topic"] == row["topic"])
        for record in set(records).difference(reference.records[partition]):
            is_hidden = record.offset >= reference.report.open_from.get(partition, math.inf)
            is_committed = record.value is None or topic.find_entry(record).may_be_committed
            if not (is_committed and (is_hidden or reference.report.is_missing(partition, record.offset))):
                raise Violation(f"2: {self._reader} has {record} in {topic}-{partition}, which cat does not return")
        found = {*records, *self._list_dropped(row, batches)}
        stop = batches[-1].stop if batches else 0
        for record in reference.records[partition]:
            is_cut = record.offset >= stop - row["markers"] and self._is_cut(topic, row, record)
            if not (record in found or is_cut or report.is_missing(partition, record.offset)):
                raise Violation(f"8: {self._reader} lacks {record} of {topic}-{partition}: {row}")
        if not self._is_consistent and not self._stops:
            for entry in topic.list_written():
                is_selected = entry.partition == partition and entry.timestamp_ms < (self._until_ms or math.inf)
                is_pending = entry.offset >= topic.offsets[partition].stop == row["log_end"] - row["markers"]
                if is_selected and is_pending and not report.is_missing(partition, entry.offset):
                    require_end_noted(self._reader, topic, entry, self._until_ms, report)
        return records

    def _list_dropped(self, row, batches):
        """Yield the records of the transactions that the restore has aborted, and has listed."""
        for dropped in self._document["dropped_transactions"]:
            if (dropped["topic"], dropped["partition"]) == (row["topic"], row["partition"]):
                for batch in batches:
                    if batch.producer_id == dropped["producer_id"] and batch.base >= dropped["first_offset"]:
                        if batch.is_control:
                            break
                        yield from batch.records

    def _is_cut(self, topic, row, record):
        """Whether the omission of a record after the restored end was requested by an option or reported."""
        partition = row["partition"]
        if self._is_consistent:
            return True  # `check_consistent` judges the end
        if row["torn"]:  # it ends before a transaction, so not before a plain record
            later = (one for one in topic.read(is_committed=False).records[partition] if one.offset >= row["log_end"])
            first = next(later, record)
            entry = topic.find_entry(first)
            is_at_record = first.offset == row["log_end"] > row["log_start"] and not row["markers"]
            return not (is_at_record and entry and entry.transaction is None)
        if self._stops:
            return 0 <= self._stops[topic.name, partition] < self._find_batch_stop(topic, partition, record.offset)
        if self._until_ms is None:
            return False
        entry = topic.find_entry(record)
        is_late = (
            not entry or max(entry.acknowledged_ms or math.inf, record.timestamp_ms) + CLOCK_SKEW_MS >= self._until_ms
        )
        notes = (note for note in self._document["not_covered"] if note["kind"] == "early_cut")
        is_noted = any(note["topic"] == row["topic"] and partition in note["partitions"] for note in notes)
        return is_late or is_noted or kernel.has_had_wrong_clock

    def _find_batch_stop(self, topic, partition, offset):
        """A restore does not split a batch."""
        bucket = self._archive.bucket
        keys = (key for key in bucket.keys(".log") if f"-{topic.id}/{partition}/" in key)
        logs = objects.read_ranges(bucket, topic.id, partition)
        for key in keys:
            with suppress(zstandard.ZstdError):  # the scenario has damaged it, so no restore has read it
                logs.append(bucket.read_log(key))
        batches = (offsets for raw in logs for offsets in _list_batch_offsets(raw))
        return max((offsets.stop for offsets in batches if offset in offsets), default=offset + 1)

    def _check_groups(self, restored, rows, cut_ms):
        offsets = read_group_offsets(self._root / "data")
        for topic, by_partition in restored.items():
            for partition, records in by_partition.items():
                row = rows[topic.id, partition]
                for group in self._commits.GROUPS:
                    offset = offsets.get((group, row["topic"], partition))
                    where = f"{self._reader} gives {group} offset {offset} in {topic}-{partition}"
                    archived = self._archive.group_offsets.get((group, topic.id, partition))
                    if offset is None:
                        if archived is not None and cut_ms is None:
                            raise Violation(f"10: {where}, but the archive has {archived}")
                        continue
                    kernel.count("restore: group offset")
                    if offset > row["log_end"]:
                        raise Violation(f"10: {where}, which ends at {row['log_end']}")
                    passed = [record for record in records if record.offset < offset]
                    self._commits.require_read(where, group, topic, partition, passed, cut_ms)
                    if cut_ms is None and offset < archived and not self._is_lowered(group, row):
                        raise Violation(f"10: {where} without a report, but the archive has {archived}")

    def _is_lowered(self, group, row):
        lowered = ((one["group"], one["topic"], one["partition"]) for one in self._document["groups"]["lowered"])
        return (group, row["topic"], row["partition"]) in lowered


def has_completed(root):
    state = root / "data.tierd"
    return (state / "zookeeper-commands.txt").exists() and not (state / "restore.json").exists()


def _list_batch_offsets(raw):
    """Read only the headers, because a scenario may have corrupted the records."""
    position = 0
    while position < len(raw):
        base, length, last_delta = struct.unpack_from(">qi11xi", raw, position)
        yield range(base, base + last_delta + 1)
        position += 12 + length


def _is_readable(topic, entry):
    return any(topic.find_entry(record) is entry for record in topic.read().records.get(entry.partition, ()))


def read_partition(directory, log_start):
    """Return the batches, and the records that a `read_committed` consumer gets."""
    batches = [batch for path in sorted(directory.glob("*.log")) for batch in decode_batches(path.read_bytes())]
    records = [record for record in read_committed(directory) if record.offset >= log_start]
    if sorted({record.offset for record in records}) != [record.offset for record in records]:
        raise Violation(f"8: the records in {directory} are repeated or out of order")
    return batches, records


def read_group_offsets(data):
    """Return the offsets in the restored `__consumer_offsets`, by group, topic and partition."""
    offsets = {}
    for path in sorted(data.glob("__consumer_offsets-*/*.log")):
        for record in (record for batch in decode_batches(path.read_bytes()) for record in batch.records):
            key = BytesIO(record.key[2:])
            group, topic = (key.read(int.from_bytes(key.read(2))).decode() for _ in range(2))
            offsets[group, topic, int.from_bytes(key.read())] = struct.unpack_from(">hq", record.value)[1]
    return offsets
