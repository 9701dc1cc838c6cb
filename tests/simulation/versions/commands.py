"""Runs `cat`, `restore` and `groups`, and gives their results one form."""

import json
import re
import shlex
from datetime import datetime
from pathlib import Path

from simulation.kernel import kernel
from simulation.programs import command
from simulation.readers import read_committed
from simulation.reads.frozen_archive import Report, parse_lines
from simulation.reports import Reports

_SUGGESTION = re.compile(r"^\s+tierd (.* --as-of (\S+).*)$", re.MULTILINE)


class Result:
    """The result of `tierd WORDS`."""

    def __init__(self, words):
        self.words = [str(word) for word in words]
        self.records = {}
        """The values by topic, partition and offset."""
        self.missing = Reports()
        self.group_offsets = {}
        """By topic and partition."""
        self.wal_failures = []
        """What a restore has reported as lost with WAL objects, other than ranges of offsets."""
        process = command(f"reader/{words[0]}", *words, usage_errors=True)
        self.exit_code = process.exit_code
        self._process = process
        {"cat": self._parse_cat, "restore": self._parse_restore, "groups": self._parse_groups}[words[0]](process.out)
        kernel.record("reader", f"{self} {process.out}", "detail")

    def __str__(self):
        return f"`{' '.join(self.words)}` (exit {self.exit_code}: {self._process.err.strip()})"

    @property
    def is_refused(self):
        """Whether it has failed without a result, or without naming the offsets that it lacks."""
        return self.exit_code != 0 and not self.missing

    @property
    def warns_of_wal_end(self):
        """Whether it says that it may lack the last WAL objects of its time."""
        return "later WAL objects have been deleted" in self._process.out + self._process.err

    @property
    def warns_of_lost_offsets(self):
        """Whether it says that group offsets may have been lost with a WAL object."""
        return self.warns_of_wal_end or "groups may resume too early" in self._process.out + self._process.err

    def selects(self, topic):
        return self.words[0] == "restore" or self.words[:2] == ["cat", topic]

    def find_suggestion(self):
        """Return the words and the time of the command that it has printed, or None."""
        found = _SUGGESTION.search(self._process.err)
        return found and (shlex.split(found[1]), round(1000 * datetime.fromisoformat(found[2]).timestamp()))

    def _parse_cat(self, output):
        topic = self.words[1]
        self.records = {(topic, partition, record.offset): record.value for partition, record in parse_lines(output)}
        for missing in Report.from_cat(self._process).missing:
            self.missing.add(topic, *missing, "missing")

    def _parse_restore(self, output):
        target = Path(self.words[self.words.index("--to") + 1])
        report = json.loads(output or "{}")
        self.wal_failures = (report.get("wal") or {}).get("failures", [])
        for row in report.get("partitions", ()):
            topic, partition = row["topic"], row["partition"]
            for lost in row["lost"]:
                self.missing.add(topic, partition, lost["start"], lost["stop"], lost["reason"])
            for record in read_committed(target / f"{topic}-{partition}"):
                if record.offset >= row["log_start"]:
                    self.records[topic, partition, record.offset] = record.value

    def _parse_groups(self, output):
        rows = (row for group in json.loads(output or "{}").get("groups", ()) for row in group["offsets"])
        self.group_offsets = {(row["topic"], row["partition"]): row["offset"] for row in rows}


def read_bucket(bucket, *words):
    if words[0] == "restore":
        words += "--to", bucket.root / f"restored-{next(kernel.ids):08d}", "--zookeeper-broker", 1, "--no-consistent"
    return Result([*words, "--remote", bucket.url, "--json"])
