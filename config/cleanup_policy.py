"""Kafka's `cleanup.policy`, as a cluster or an archive states it."""

from collections.abc import Mapping
from enum import Enum

NAME = "cleanup.policy"


class CleanupPolicy(Enum):
    """The values are in Kafka's format. Only the `may_` properties are true for UNKNOWN."""

    DELETE = "delete"
    COMPACT = "compact"
    COMPACT_DELETE = "compact,delete"
    NONE = ""
    """Kafka removes nothing."""
    UNKNOWN = None

    @classmethod
    def parse(cls, text: str | None) -> CleanupPolicy:
        if text is None:
            return cls.UNKNOWN
        words = {word.strip() for word in text.split(",")}
        return cls(",".join(word for word in ("compact", "delete") if word in words))

    @classmethod
    def of(cls, settings: Mapping[str, str | None]) -> CleanupPolicy:
        return cls.parse(settings.get(NAME))

    @property
    def is_compacted(self) -> bool:
        return self in (CleanupPolicy.COMPACT, CleanupPolicy.COMPACT_DELETE)

    @property
    def may_be_compacted(self) -> bool:
        return self.is_compacted or self is CleanupPolicy.UNKNOWN

    @property
    def has_retention(self) -> bool:
        """Whether `retention.ms` and `retention.bytes` are known to apply."""
        return self in (CleanupPolicy.DELETE, CleanupPolicy.COMPACT_DELETE)

    @property
    def may_have_retention(self) -> bool:
        return self.has_retention or self is CleanupPolicy.UNKNOWN
