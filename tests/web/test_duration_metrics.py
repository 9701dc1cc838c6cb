"""Durations are exported in seconds; the millisecond gauges remain and are marked as deprecated."""

from tierd.web.metrics import METRICS, partition_samples


def test_every_millisecond_metric_is_deprecated_in_favor_of_seconds():
    rules = {rule.name: rule for rule in METRICS}
    deprecated = [rule for rule in METRICS if rule.name.endswith("_milliseconds")]
    assert len(deprecated) == 4
    for rule in deprecated:
        successor = rules[rule.name.replace("_milliseconds", "_seconds")]
        assert rule.doc == f"Deprecated: use `{successor.name}`."
        assert rule.labels == successor.labels


def test_both_units_are_exported():
    samples = partition_samples(
        {"topic": "t", "partition": 0, "oldest_uncopied_ms": 1500, "oldest_unarchived_ms": 2500}
    )
    assert {sample.name: sample.value for sample in samples} == {
        "tierd_oldest_uncopied_seconds": 1.5,
        "tierd_oldest_uncopied_milliseconds": 1500,
        "tierd_oldest_unarchived_seconds": 2.5,
    }
