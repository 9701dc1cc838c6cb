"""Scripted runs in which the health must tell a recovery point that is overdue from one that is merely not new."""

from simulation import mirror_cases, readers, watch_cases
from simulation.kernel import kernel
from simulation.source_client import SourceClient
from tierd.kafka_client.source_cluster import OffsetKind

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


def mirror_stays_healthy_if_a_new_topic_is_deleted_before_its_first_fetch(rng, root):
    list_offsets = SourceClient.list_offsets

    async def list_and_delete(client, broker_id, kind, partitions):
        found = await list_offsets(client, broker_id, kind, partitions)
        if kind is OffsetKind.LAST_STABLE and any(key.topic == "brief" for key in partitions):
            case.cluster.delete_topic(case.partition.topic)
        return found

    SourceClient.list_offsets = list_and_delete
    case = mirror_cases.Case(rng, root)
    kernel.sleep(15)
    (case.partition,) = case.cluster.create_topic("brief", 1).partitions
    case.cluster.produce(case.partition, [b"a"])
    case.replicate()
    kernel.sleep(30)
    assert case.partition.topic.is_deleted
    assert _list_problems(case.mirror) == []
    reported = [(row["topic"], row["start"], row["reason"]) for row in readers.status(case.bucket)["unverified"]]
    assert reported == [("brief", 0, "unknown end")]


CASES = {
    case.__name__: case
    for case in (
        mirror_reports_an_overdue_recovery_point,
        watch_reports_the_overdue_recovery_point_of_another_node,
        watch_advances_the_recovery_point_after_an_election,
        mirror_stays_healthy_if_a_new_topic_is_deleted_before_its_first_fetch,
    )
}
