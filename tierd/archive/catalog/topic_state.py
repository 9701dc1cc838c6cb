"""The description of a topic that the catalog, the registry and the bucket share."""

from dataclasses import dataclass, field, replace

from tierd.base.ids import Uuid
from tierd.config.setting_revisions import RevisedConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicState:
    """A topic as recorded in the registry or in the bucket's topic file."""

    topic: str
    topic_id: Uuid
    partitions: int
    config: dict[str, str]
    created_ms: int
    deleted_ms: int | None = None
    adopted: bool | None = None
    """Whether it was adopted from a Kafka log directory, so that retention defaults to unlimited. None if unknown."""
    revisions: dict[str, int] = field(default_factory=dict)

    @property
    def settings(self) -> RevisedConfig:
        return RevisedConfig(self.config, self.revisions)

    def with_settings(self, settings: RevisedConfig) -> TopicState:
        return replace(self, config=dict(settings.config), revisions=dict(settings.revisions))
