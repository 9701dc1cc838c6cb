"""The losses that tierd reports in typed fields. Messages do not count, nor does an error about other offsets."""

import math
from collections import defaultdict


class Reports:
    """Offset ranges by topic and partition, from the documents of `status`, `gaps list` and `verify`.

    *topic_of* returns the ledger's name for a topic and its id.
    """

    def __init__(self, topic_of=lambda name, topic_id: name):
        self._topic_of = topic_of
        self._ranges = defaultdict(set)

    def __bool__(self):
        return any(self._ranges.values())

    def __str__(self):
        rows = sorted((place, sorted(ranges)) for place, ranges in self._ranges.items() if ranges)
        return "; ".join(f"{topic}-{partition} {ranges}" for (topic, partition), ranges in rows) or "nothing"

    def covers(self, topic, partition, offset):
        return any(start <= offset < stop for start, stop, _ in self._ranges[topic, partition])

    def is_offline(self, topic, partition):
        return any(source == "offline" for _, _, source in self._ranges[topic, partition])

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

    def add_verification(self, report):
        """A WARNING does not count, because a healthy compacted topic has one too."""
        for row in report["partitions"]:
            for found in row["ranges"]:
                if found["verdict"] == "FAILURE":
                    self._add(row, found["start"], found["stop"], "verify")

    def _add(self, row, start, stop, source):
        topic = self._topic_of(row["topic"], row.get("topic_id"))
        self._ranges[topic, row["partition"]].add((start or 0, math.inf if stop is None else stop, source))


def copy_everything(node, timeout):
    """Run `copy --roll --wait`. Count it as a success if it fails only because of gaps that `status` reports: all that
    the node still has is then uploaded, and the checker judges the gaps."""
    code, result = node.command("copy", "--roll", "--wait", "--timeout", timeout)
    if code != 3 or not result.get("left") or result["detail"] != result["left"][0]["detail"]:
        return code, result
    if any(failure["operation"] != "retention" for failure in result["failures"]):  # a clock jump delays retention
        return code, result
    problems = (node.observe() or {}).get("problems", ())
    kinds = defaultdict(set)
    for problem in problems:
        kinds[problem["topic"], problem["partition"]].add(problem["kind"])
    rows = result["left"]
    has_only_gaps = all(row["reason"] == "lost" and kinds[row["topic"], row["partition"]] == {"lost"} for row in rows)
    return 0 if has_only_gaps else code, result
