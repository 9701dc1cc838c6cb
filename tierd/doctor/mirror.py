"""The checks of a mirror's source cluster, in addition to those that it shares with watch mode. They only read."""

from collections.abc import Callable, Mapping

from tierd.base.text import counted
from tierd.config.topic_names import is_pattern
from tierd.config.topic_settings import HOUR_MS
from tierd.config.units import show_bytes, show_ms
from tierd.doctor.commit_history import probe_offsets_topic
from tierd.doctor.kafka import KafkaProbes, judge_access
from tierd.doctor.results import Result, Status, list_names, not_checked, passed, warned
from tierd.kafka_client.source_survey import survey_source
from tierd.status.source_expiry import SourceRetention
from tierd.tiering.kafka_metadata.metadata_client import TopicConfig, Unreadable
from tierd.wire.errors import ErrorCode

_MIN_RETENTION_MS = 6 * HOUR_MS
_FETCH_ERRORS: Mapping[int | None, Unreadable | None] = {
    ErrorCode.NONE: None,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: Unreadable.DENIED,
}


class MirrorProbes(KafkaProbes):
    table = "mirror"

    def list_checks(self) -> dict[str, Callable[[], Result]]:
        return {**super().list_checks(), "kafka fetch": self.check_fetch, "kafka expiry": self.check_retention}

    def check_topics(self) -> Result:
        """Kafka does not list denied topics, but reports the denial for a name that an include pattern spells out."""
        named = (name for name in self._source.include if not is_pattern(name) and self._source.wants(name))
        names = {*self._topics(), *named}
        responses = self._client.describe_topics(names) if names else {}
        result = judge_access("Describe", "topic", responses, "they are not archived", self.table, is_required=True)
        if result.status is Status.FAIL:
            return result
        if not (selected := self._topics()):
            remedy = "correct mirror.topics.include and mirror.topics.exclude, or grant Describe on the topics"
            return warned("no topic of the source is selected", remedy)
        partitions = counted(sum(self.listing.topics[name] for name in selected), "partition")
        return passed(f"selected {counted(len(selected), 'topic')} with {partitions}: {list_names(selected)}")

    def check_fetch(self) -> Result:
        """Check that the topics can be fetched. It uses the mirror's own client, which the other checks do not."""
        surveys = survey_source(self._properties, self._source.wants, sample=False)
        responses = {name: _FETCH_ERRORS.get(survey.fetch_error, Unreadable.FAILED) for name, survey in surveys.items()}
        return judge_access("Read", "topic", responses, "they are not archived", self.table, is_required=True)

    def check_commits(self) -> Result:
        return probe_offsets_topic(self._properties, self.listing.cluster_id, has_groups=bool(self.listing.groups))

    def check_retention(self) -> Result:
        names = self._topics()
        responses = self._client.describe_configs(names) if names else {}
        limits = {
            name: SourceRetention.parse({**config.inherited, **config.overrides})
            for name, config in responses.items()
            if isinstance(config, TopicConfig)
        }
        return judge_retention(limits)

    def _topics(self) -> list[str]:
        """The local logs say nothing here: the source may have deleted their topics."""
        return [name for name in self.listing.topics if self._source.wants(name)]


def judge_retention(limits: Mapping[str, SourceRetention]) -> Result:
    """The source's retention is the time for which the mirror may be down."""
    if not limits:
        return not_checked("the retention of no topic is known", "run again when a topic's settings can be read")
    times = sorted((limit.retention_ms, name) for name, limit in limits.items() if limit.retention_ms is not None)
    sizes = sorted((limit.retention_bytes, name) for name, limit in limits.items() if limit.retention_bytes is not None)
    found = [f"the shortest retention.ms is {show_ms(value)} ({name})" for value, name in times[:1]]
    found += [f"the smallest retention.bytes is {show_bytes(value)} ({name})" for value, name in sizes[:1]]
    if times and times[0][0] < _MIN_RETENTION_MS:
        remedy = "raise it, unless the mirror is never down for that long, or exclude the topic"
        return warned(f"{'; '.join(found)}; a longer outage of the mirror loses records", remedy)
    return passed("; ".join(found) or "the source deletes no records by retention")
