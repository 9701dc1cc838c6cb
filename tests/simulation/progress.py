"""Guarantee 28: once the faults stop, a daemon uploads everything and becomes healthy without help.

The operator only follows the printed remedies for a loss: `tierd gaps accept`, and `tierd verify --heal`.
"""

from simulation.hosts import SKIPPED_S
from simulation.kernel import Violation, kernel

_LOSSES = ("lost", "lost in bucket")
_NEVER_UPLOADED = ("internal", "untiered")
_POLL_S = 5
_POLLS = 40
"""Enough for the longest backoff, and for the next run of each periodic job."""


def require_progress(node):
    """Let the age limit of the active segments pass. Clients must have stopped."""
    node.bucket.drain()
    kernel.skip(SKIPPED_S)
    for _ in range(_POLLS):
        kernel.sleep(_POLL_S)
        status = node.command("status")[1]
        waiting = _list_waiting(node, status)
        if status["health"]["status"] == "ok" and not waiting:
            kernel.count("progress checked")
            return
        for topic in sorted({problem["topic"] for problem in status["problems"] if problem["kind"] in _LOSSES}):
            node.command("gaps", "accept", topic, "--why", "simulated")
        if not status["problems"] and not waiting:
            node.command("verify", "--deep", "--heal")
    raise Violation(f"28: without faults, {node.name} has the health {status['health']}, and does not upload {waiting}")


def _list_waiting(node, status):
    behind = (row for row in status["partitions"] if max(row["copied_to"] or 0, row["log_start"]) < row["log_end"])
    return [(row["topic"], row["partition"], row["waiting"]) for row in behind if _is_due(node, row)]


def _is_due(node, row):
    """A topic whose settings were lost counts as adopted, so its segments have no age limit."""
    reason = row["waiting"] and row["waiting"]["reason"]
    if reason != "active":
        return reason not in _NEVER_UPLOADED
    settings = node.command("topics", "describe", row["topic"])[1]["settings"]
    return settings["tierd.archive.max.age.ms"]["source"] != "adopted"
