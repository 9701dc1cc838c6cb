"""Compares what a daemon serves and reports with the ledger. It imports nothing of tierd.

1. Every acknowledged record is readable or reported, and so is every group's offset. A report of a lost commit
   marker covers its transaction.
2. No reader returns a deleted or aborted record, or one at a wrong offset. Deleted topics and groups stay deleted.
3. No acknowledged offset is assigned again without a report.
4. If a partition refuses writes, the health says so.
5. If the mishap has left a good copy of a record, a report is not enough, unless its partition is offline.
"""

import json
import struct
from collections import defaultdict

from simulation import kafka_client
from simulation.programs import command
from simulation.reports import Reports

_ATTEMPTS = 3
_OFFSETS_TOPIC = "__consumer_offsets"


class Judge:
    """Collects `faults`. The two predicates say what the mishap has done to a record."""

    def __init__(self, installation, leaves_no_trace, has_other_copy):
        self._node = installation.node
        self._ledger = installation.ledger
        self._leaves_no_trace = leaves_no_trace
        self._has_other_copy = has_other_copy
        self._faults = defaultdict(lambda: defaultdict(set))
        """Offsets by description and partition."""
        self.untraced = set()
        self.reports = Reports()
        self.status = None
        self.verification = None

    @property
    def faults(self):
        return [
            f"{text}: {', '.join(f'{where} {_format_offsets(offsets)}'.strip() for where, offsets in places.items())}"
            for text, places in self._faults.items()
        ]

    def check_served_records(self):
        """Consume every partition, and return the ledger's records that were served."""
        served = set()
        for topic, partition in [*self._ledger.places, *((name, 0) for name in self._ledger.deleted_topics)]:
            found = self._consume(topic, partition)
            served.update(self._identify("Fetch", topic, partition, found))
        return served

    def check_everything(self, refused):
        """*refused* has the partitions that did not accept the last write."""
        served = self.check_served_records()
        self._check_archived_deletions()
        self._collect_reports()
        if self.status is None:
            self._add_fault("`tierd status` fails", self._node.last_output)
            return
        self._check_losses(served)
        self._check_reuse()
        self._check_groups()
        for topic in self._ledger.deleted_topics & {row["topic"] for row in self.status["partitions"]}:
            self._add_fault("2: a deleted topic is back", topic)
        for topic, partition in refused if self.status["health"]["status"] == "ok" else ():
            self._add_fault("4: the health is ok, but writes are refused", f"{topic}-{partition}")

    def check_no_alarm(self):
        status = self.status
        alarms = [*status["health"]["reasons"], *status["problems"], *status["failures"], *status["warnings"]]
        alarms += [*self.verification["problems"], *self.verification["warnings"]]
        for alarm in [*alarms, *([self.reports] if self.reports else ())]:
            self._add_fault("a false alarm", str(alarm))

    def _collect_reports(self):
        self.verification = self._node.command("verify", "--deep")[1]
        if self.verification is not None:
            self.reports.add_verification(self.verification)
        self.reports.add_gaps(self._node.command("gaps", "list")[1] or ())
        self.status = self._node.command("status")[1]
        if self.status is not None:
            self.reports.add_status(self.status)

    def _check_losses(self, served):
        for record in self._ledger.records:
            if record.must_be_readable and record not in served:
                if not self._is_marker_reported(record):
                    self._require_report("1: records are lost without a report", record)
                if self._has_other_copy(record) and not self.reports.is_offline(*record.place):
                    where = f"{record.topic}-{record.partition}"
                    self._add_fault("5: records are unreadable although the mishap left a copy", where, record.offset)

    def _is_marker_reported(self, record):
        return record.marker_offset is not None and self.reports.covers(*record.place, record.marker_offset)

    def _check_reuse(self):
        first = {}
        for record in self._ledger.records:
            earlier = first.setdefault((*record.place, record.offset), record)
            if earlier is not record:
                self._require_report("3: offsets are assigned again without a report", earlier)

    def _require_report(self, text, record):
        if self.reports.covers(*record.place, record.offset):
            return
        if self._leaves_no_trace(record):
            self.untraced.add(record)
        else:
            self._add_fault(text, f"{record.topic}-{record.partition}", record.offset)

    def _check_groups(self):
        for group, commit in self._ledger.groups.items():
            try:
                found = kafka_client.committed_offset(self._node, group, commit.topic, 0)
            except OSError:
                found = None
            if found == commit.offset:
                continue
            if commit.offset is None:
                self._add_fault("2: a deleted group is back", group)
            elif not self.reports.covers(_OFFSETS_TOPIC, 0, commit.stored_at):
                self._add_fault("1: a group's offset is lost without a report", f"{group} {found}, not {commit.offset}")

    def _check_archived_deletions(self):
        """Only erased records must be gone from the bucket at once. The others must be hidden."""
        requests = {record.topic: record.deleted_by for record in self._ledger.records if record.deleted_by}
        for topic, request in requests.items():
            flags = ["--include-deleted"] if request == "an erasure" else []
            where = "-c", self._node.config_file, "--remote", self._node.bucket.url
            process = command("reader/cat", "cat", topic, *where, "--json", *flags, usage_errors=True)
            rows = [row for row in map(json.loads, process.out.splitlines()) if "offset" in row]
            self._identify("cat", topic, 0, {row["offset"]: row["value"].encode() for row in rows})

    def _identify(self, reader, topic, partition, found):
        """Return the ledger's records for the values in *found*, which are by offset."""
        by_value = {record.value: record for record in self._ledger.of(topic, partition)}
        where, records = f"{topic}-{partition}", []
        for offset, value in found.items():
            record = by_value.get(value)
            if record is None:
                continue  # a write whose outcome the client did not learn; the CRC excludes a changed value
            if record.offset != offset:
                self._add_fault(f"2: {reader} returns records at wrong offsets", where, offset)
            elif record.deleted_by:
                self._add_fault(f"2: {reader} returns records after {record.deleted_by}", where, offset)
            elif record.is_aborted:
                self._add_fault(f"2: {reader} returns aborted records", where, offset)
            records.append(record)
        return records

    def _consume(self, topic, partition):
        """Return the committed values by offset. Unlike a consumer, skip the offsets that cannot be read."""
        found, offset = {}, 0
        end = max((record.offset + 1 for record in self._ledger.of(topic, partition)), default=0)
        try:
            log_start = kafka_client.earliest_offset(self._node, topic, partition)
        except OSError:
            return found
        while offset < end:
            records, next_offset = self._fetch(topic, partition, offset)
            found.update((record.offset, record.value) for record in records)
            offset = max(next_offset, offset + 1, log_start)
        return found

    def _fetch(self, topic, partition, offset):
        """Retries ask for a single batch, so that a corrupt one does not hide those before it."""
        for attempt in range(_ATTEMPTS):
            try:
                records, next_offset, last_stable = kafka_client.fetch_committed(
                    self._node, topic, partition, offset, max_bytes=1 if attempt else 1 << 16
                )
            except OSError, AssertionError, struct.error:  # the decoder asserts the CRC
                continue
            if next_offset > offset or offset >= last_stable:
                return records, next_offset
        return [], offset

    def _add_fault(self, text, where, offset=None):
        self._faults[text][where].update(() if offset is None else [offset])


def _format_offsets(offsets):
    if not offsets:
        return ""
    return f"{len(offsets)} in [{min(offsets)}, {max(offsets) + 1})"
