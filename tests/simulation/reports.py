"""The losses that tierd reports in typed fields. Messages do not count, nor does an error about other offsets."""

import math
from collections import defaultdict
from typing import NamedTuple


class Reported(NamedTuple):
    """The offsets [start, stop) of a partition, or of all partitions if that is None. *stop* may be infinite."""

    topic: str
    partition: int | None
    start: int
    stop: float
    kind: str

    def __str__(self):
        return f"{self.topic}-{self.partition} [{self.start}, {self.stop}) ({self.kind})"

    def is_in(self, topic, partition):
        return self.topic == topic and self.partition in (None, partition)


class Reports:
    """Offset ranges from readers, and from the documents of `status`, `gaps list` and `verify`.

    *topic_of* returns the ledger's name for a topic and its id.
    """

    def __init__(self, topic_of=lambda name, topic_id: name):
        self._topic_of = topic_of
        self._ranges = {}

    def __iter__(self):
        return iter(self._ranges)

    def __bool__(self):
        return bool(self._ranges)

    def __str__(self):
        return "; ".join(map(str, self)) or "nothing"

    def add(self, topic, partition, start, stop, kind):
        self._ranges[Reported(topic, partition, start or 0, math.inf if stop is None else stop, kind)] = None

    def update(self, ranges):
        self._ranges |= dict.fromkeys(ranges)

    def covers(self, topic, partition, offset):
        return any(one.is_in(topic, partition) and one.start <= offset < one.stop for one in self)

    def concerns(self, topic, partition):
        return any(one.is_in(topic, partition) for one in self)

    def is_offline(self, topic, partition):
        return any(one.is_in(topic, partition) and one.kind == "offline" for one in self)

    def add_status(self, status):
        """An offline partition serves none of its offsets."""
        for row in status["partitions"]:
            for field in ("gaps", "remote_gaps"):
                for start, stop in row[field] or ():
                    self._add(row, start, stop, field)
            if row["offline"] is not None:
                self._add(row, 0, math.inf, "offline")
        for problem in status["problems"]:
            if problem["offsets"] is not None:
                self._add(problem, *problem["offsets"], problem["kind"])

    def add_gaps(self, rows):
        for row in rows:
            self._add(row, row["start"], row["stop"], "gaps list")

    def add_unverified(self, rows):
        """The kind of each range is its reason."""
        for row in rows:
            self._add(row, row["start"], row["stop"], row["reason"])

    def add_verification(self, report):
        """Only a FAILURE counts."""
        for row in report["partitions"]:
            for found in row["ranges"]:
                if found["verdict"] == "FAILURE":
                    self._add(row, found["start"], found["stop"], "verify")

    def _add(self, row, start, stop, kind):
        self.add(self._topic_of(row["topic"], row.get("topic_id")), row["partition"], start, stop, kind)


def _is_held_by_gap(node, failure):
    """A gap keeps the WAL's objects until it is accepted. `progress.py` checks that they are then deleted."""
    if failure["operation"] != "delete" or "tierd gaps list" not in failure["error"]:
        return False
    gaps = (row for row in node.command("gaps", "list")[1] or () if not row["accepted"])
    return any((row["topic"], row["partition"]) == (failure["topic"], failure["partition"]) for row in gaps)


def copy_everything(node, timeout):
    """Run `copy --roll --wait`. Count it as a success if it fails only because of gaps that `status` reports: all that
    the node still has is then uploaded, and the checker judges the gaps."""
    code, result = node.command("copy", "--roll", "--wait", "--timeout", timeout)
    if code != 3 or not result.get("left") or result["detail"] != result["left"][0]["detail"]:
        return code, result
    failures = [row for row in result["failures"] if row["operation"] != "retention"]  # a clock jump delays retention
    if not all(_is_held_by_gap(node, failure) for failure in failures):
        return code, result
    problems = (node.observe() or {}).get("problems", ())
    kinds = defaultdict(set)
    for problem in (row for row in problems if not _is_held_by_gap(node, {**row, "error": row["detail"]})):
        kinds[problem["topic"], problem["partition"]].add(problem["kind"])
    rows = result["left"]
    has_only_gaps = all(row["reason"] == "lost" and kinds[row["topic"], row["partition"]] == {"lost"} for row in rows)
    return 0 if has_only_gaps else code, result
