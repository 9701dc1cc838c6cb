"""Scripted runs in which the health must tell a recovery point that is overdue from one that is merely not new."""

from simulation import mirror_cases, readers, watch_cases
from simulation.kernel import kernel

_AGE = {"defaults.tierd.archive.max.age.ms": 60_000}


def _list_problems(node):
    status = node.command("status")[1]
    assert (status["health"]["status"] == "ok") == (not status["problems"]), status["health"]
    return [problem["kind"] for problem in status["problems"]]


def _hold_recovery_point(uploader, observer, produce):
    """No command reads the recovery point while it becomes overdue."""
    uploader.command("pause")
    produce()
    kernel.sleep(300)
    assert _list_problems(observer) == []
    kernel.sleep(240)
    assert _list_problems(observer) == ["recovery point"]
    uploader.command("resume")
    kernel.sleep(90)
    assert _list_problems(observer) == []


def mirror_reports_an_overdue_recovery_point(rng, root):
    case = mirror_cases.Case(rng, root, settings=_AGE)
    _hold_recovery_point(case.mirror, case.mirror, lambda: case.produce("a"))


def watch_reports_the_overdue_recovery_point_of_another_node(rng, root):
    case = watch_cases.Case(rng, root)
    for node in case.nodes:
        node.stop()
        node.settings |= _AGE
        case.start(node)
    _hold_recovery_point(case.old, case.new, lambda: case.produce(1))


def watch_advances_the_recovery_point_after_an_election(rng, root):
    """The new leader's archive ends before its first sample, and its own unarchived record is young."""
    case = watch_cases.Case(rng, root)
    for node in case.nodes:
        node.stop()
        node.settings |= _AGE
        case.start(node)
    case.produce(1, roll_bytes=2**30)
    kernel.sleep(50)
    case.produce(2)
    elected_ms = kernel.now_ms
    case.elect()
    kernel.sleep(40)
    assert readers.status(case.bucket)["recovery_point"]["time_ms"] >= elected_ms


CASES = {
    case.__name__: case
    for case in (
        mirror_reports_an_overdue_recovery_point,
        watch_reports_the_overdue_recovery_point_of_another_node,
        watch_advances_the_recovery_point_after_an_election,
    )
}
