"""Scripted runs in which the health must tell a recovery point that is overdue from one that is merely not new."""

from simulation import mirror_cases, watch_cases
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


CASES = {
    case.__name__: case
    for case in (mirror_reports_an_overdue_recovery_point, watch_reports_the_overdue_recovery_point_of_another_node)
}
