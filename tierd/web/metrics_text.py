"""Renders the samples of one scrape in Prometheus's text format."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector, CollectorRegistry

from tierd.web.metrics import METRICS, Distribution, MetricType, Sample

_RULES = {rule.name: rule for rule in METRICS}
_Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
_FAMILY_TYPES: Mapping[MetricType, type[_Family]] = {
    MetricType.COUNTER: CounterMetricFamily,
    MetricType.GAUGE: GaugeMetricFamily,
    MetricType.HISTOGRAM: HistogramMetricFamily,
}


def render(samples: Iterable[Sample]) -> bytes:
    """Return the Prometheus text. Raise KeyError or ValueError for a sample that does not match METRICS."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Snapshot(lambda: samples))
    return generate_latest(registry)


class _Snapshot(Collector):
    def __init__(self, samples: Callable[[], Iterable[Sample]]) -> None:
        self._samples = samples

    def collect(self) -> Iterator[Metric]:
        families: dict[str, _Family] = {}
        for sample in self._samples():
            rule = _RULES[sample.name]
            if len(sample.labels) != len(rule.labels):
                raise ValueError(f"{sample.name} has the labels {rule.labels}, got {sample.labels}")
            if sample.value is not None:
                if rule.name not in families:
                    families[rule.name] = _FAMILY_TYPES[rule.kind](rule.name, rule.doc, labels=rule.labels)
                _add_value(families[rule.name], sample.labels, sample.value)
        return iter(families.values())


def _add_value(family: _Family, labels: Sequence[str], value: float | Distribution) -> None:
    if isinstance(family, HistogramMetricFamily) and isinstance(value, Distribution):
        bounds = [*map(str, value.bounds), "+Inf"]
        family.add_metric(labels, list(zip(bounds, accumulate(value.counts), strict=True)), value.total)
    elif isinstance(family, HistogramMetricFamily) or isinstance(value, Distribution):
        raise ValueError(f"{family.name} is a {family.type}, got {value}")
    else:
        family.add_metric(labels, value)
