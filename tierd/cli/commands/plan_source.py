"""Estimates the size and the write rate of a mirror's source for `tierd plan`, from a sample of each topic."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tierd.base.errors import TierdError
from tierd.config.model import Settings
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.kafka_client.client_properties import load_source_properties
from tierd.kafka_client.source_survey import TopicSurvey, survey_source
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import iter_batches
from tierd.tiering.costs.forecast import PartitionSizes


@dataclass(frozen=True, slots=True, kw_only=True)
class _SourceSizes(PartitionSizes):
    age_ms: int
    """The age of the topic's oldest record."""

    @property
    def bytes_per_day(self) -> float | None:
        return self.closed_bytes * DAY_MS / self.age_ms if self.age_ms >= HOUR_MS else None


def measure_source(settings: Settings, now_ms: int) -> Iterator[PartitionSizes]:
    """Yield the partitions that a mirror would fetch. Raise TierdError if one of them cannot be measured."""
    mirror, defaults = settings.mirror, replace(settings.topic_defaults, tiering=True)
    properties = load_source_properties(mirror)
    for topic, survey in survey_source(properties, mirror.wants, sample=True).items():
        if not survey.is_complete or survey.fetch_error not in (0, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise TierdError(f"cannot read topic {topic} in the source; run `tierd doctor`, or exclude the topic")
        limits = defaults.resolve(topic, {}, adopted=False)
        bytes_per_offset, age_ms = _measure_sample(survey, now_ms)
        for offsets in survey.offsets.values() if limits.remote_storage_enable else ():
            full, rest = divmod(round(len(offsets) * bytes_per_offset), limits.roll_bytes)
            closed = tuple((size, now_ms) for size in (*[limits.roll_bytes] * full, rest) if size)
            yield _SourceSizes(
                topic=topic, closed=closed, index_bytes=0, active_bytes=0, settings=limits, adopted=False, age_ms=age_ms
            )


def _measure_sample(survey: TopicSurvey, now_ms: int) -> tuple[float, int]:
    """Return the bytes per offset and the age of the first batch, or zeros if there is none."""
    if not survey.sample:
        return 0, 0
    headers = [header for _, header in iter_batches(survey.sample)]
    first, last = headers[0], headers[-1]
    age_ms = now_ms - first.max_timestamp_ms if first.max_timestamp_ms > 0 else 0
    return len(survey.sample) / max(1, last.next_offset - first.base_offset), age_ms
