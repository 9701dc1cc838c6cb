"""Guarantee 28: once the faults stop, a daemon uploads everything and becomes healthy without help.

The operator only follows the printed remedies for a loss: `tierd gaps accept`, and `tierd verify --heal`.
`watch_progress` has the further remedies of watch mode.
"""

from simulation.kernel import Violation, kernel

_LOSSES = ("lost", "lost in bucket")
_NEVER_UPLOADED = ("internal", "untiered")
_POLL_S = 5
_POLLS = 40
"""Enough for the longest backoff, and for the next run of each periodic job."""


def accept_gaps(node, rows):
    """Accept the gaps in the topics of *rows*."""
    for topic in sorted({row["topic"] for row in rows}):
        node.command("gaps", "accept", topic, "--why", "simulated")


def accept_losses(node, status):
    accept_gaps(node, (problem for problem in status["problems"] if problem["kind"] in _LOSSES))
    if any(problem["operation"] == "delete" for problem in status["problems"]):  # a gap can hold the WAL's objects
        accept_gaps(node, (row for row in node.command("gaps", "list")[1] or () if not row["accepted"]))


def require_progress(scenario, *nodes, follow_remedies=accept_losses, list_held=lambda node: []):
    """Let the age limit of the active segments pass. Clients must have stopped.

    *list_held* returns what a node has yet to upload, apart from its partitions in `status`.
    """
    scenario.pass_day()
    for _ in range(_POLLS):
        kernel.sleep(_POLL_S)
        complaints = [complaint for node in nodes if (complaint := _attend(node, follow_remedies, list_held))]
        if not complaints:
            kernel.count("progress checked")
            return
    raise Violation(f"28: without faults, {'; '.join(complaints)}")


def _attend(node, follow_remedies, list_held):
    """Return None if the node is healthy and has uploaded everything. Otherwise follow its advice, and describe it."""
    status = node.command("status")[1]
    waiting = _list_waiting(status) + list_held(node)
    if status["health"]["status"] == "ok" and not waiting:
        return None
    follow_remedies(node, status)
    if not status["problems"] and not waiting:
        node.command("verify", "--deep", "--heal")
    return f"{node.name} has the health {status['health']}, and does not upload {waiting}"


def _list_waiting(status):
    behind = (row for row in status["partitions"] if max(row["copied_to"] or 0, row["log_start"]) < row["log_end"])
    return [(row["topic"], row["partition"], row["waiting"]) for row in behind if _is_due(row)]


def _is_due(row):
    return (row["waiting"] or {}).get("reason") not in _NEVER_UPLOADED
