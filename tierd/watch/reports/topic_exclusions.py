"""Finds the topics that watch mode leaves out. Event loop thread only."""

from dataclasses import dataclass, field

from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.tiering.core.context import TiererContext
from tierd.watch.cluster.cluster_poller import ClusterPoller
from tierd.watch.model.excluded_topics import ExcludedTopic, ExclusionLog, check_patterns, check_settings


@dataclass(slots=True)
class TopicExclusions:
    context: TiererContext
    poller: ClusterPoller
    _inputs: object = None
    _excluded: tuple[ExcludedTopic, ...] = ()
    _log: ExclusionLog = field(default_factory=ExclusionLog)

    def refresh(self) -> tuple[ExcludedTopic, ...]:
        """Return the excluded topics by name, and log new ones. Does no work unless metadata or settings changed."""
        led_by, topics = self.poller.cluster.led_by, self.poller.broker.topics
        on_disk = () if self.poller.needs_metadata else self.poller.broker.last_scan.replicas.by_topic
        schemas = {SCHEMAS_TOPIC} if SCHEMAS_TOPIC in on_disk else set()
        if (inputs := (led_by, topics, schemas, self.context.options.topics)) != self._inputs:
            names = {name.topic for led in led_by.values() for name in led} | topics.keys() | schemas
            self._inputs, self._excluded = inputs, tuple(filter(None, map(self._check, sorted(names))))
            self._log.update(self._excluded)
        return self._excluded

    def _check(self, name: str) -> ExcludedTopic | None:
        options = self.context.options
        assert options.watch is not None
        if (by_name := check_patterns(name, options.watch.include, options.watch.exclude, "watch")) is not None:
            return by_name
        if name in self.poller.broker.last_scan.replicas.by_topic and self.poller.broker.skips_as_unlisted(name):
            remedy = "grant Describe on it to the user in watch.client"
            return ExcludedTopic(name, "not included", "the cluster does not list it", remedy)
        return check_settings(name, options.topics.resolve_watched(name))
