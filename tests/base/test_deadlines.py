"""The priority queue of deadlines."""

from tierd.base.deadlines import Deadlines


def test_only_the_latest_deadline_of_a_key_counts() -> None:
    deadlines = Deadlines[str]()
    for key, deadline_ms in (("a", 10), ("b", 20), ("c", 30), ("d", 5), ("a", 40), ("c", 15), ("d", None)):
        deadlines.set(key, deadline_ms)
    assert deadlines.pop_due(14) == []
    assert deadlines.pop_due(39) == ["c", "b"]
    assert deadlines.pop_due(40) == ["a"]
    assert deadlines.pop_due(100) == []


def test_replaced_deadlines_do_not_accumulate() -> None:
    deadlines = Deadlines[str]()
    for deadline_ms in range(1000):
        deadlines.set("a", deadline_ms)
    assert len(deadlines._heap) <= 2
    assert deadlines.pop_due(999) == ["a"]
