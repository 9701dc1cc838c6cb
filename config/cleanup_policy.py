"""Kafka's `cleanup.policy`, as a cluster or an archive states it."""

from collections.abc import Collection, Mapping
from enum import Enum, StrEnum

from tierd.base.text import list_some
from tierd.config.topic_names import is_repartition_topic
from tierd.config.value_types import LONG_MAX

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


# --- What the cleanup policy of a topic in Kafka means for the retention of its archive, in watch and mirror mode.
# A *general* limit is a total retention limit that does not come from the topic's own table. As in Kafka, it applies
# only if the policy includes `delete`, because the oldest segment of a compacted topic may have the only value of a
# key. Nor does it apply to a topic that its application keeps forever, such as Debezium's schema history.
_UNLIMITED = ("-1", str(LONG_MAX))


class SourcePolicy(StrEnum):
    """The values are stored in the catalog of uploads."""

    DELETE = "delete"
    """Also `compact,delete`."""
    COMPACT = "compact"
    """Kafka deletes nothing by age or size. Also the empty policy, and a topic with unlimited retention of its own."""
    UNKNOWN = "unknown"

    @classmethod
    def parse(cls, cleanup_policy: str | None) -> SourcePolicy:
        if (policy := CleanupPolicy.parse(cleanup_policy)) is CleanupPolicy.UNKNOWN:
            return cls.UNKNOWN
        return cls.DELETE if policy.has_retention else cls.COMPACT

    @classmethod
    def of(cls, topic: str, inherited: Mapping[str, str], overrides: Mapping[str, str]) -> SourcePolicy:
        """Return the policy for a topic's settings.

        *overrides* are the topic's own settings in Kafka, and *inherited* those of the brokers.
        """
        settings = {**inherited, **overrides}
        has_no_time_limit = overrides.get("retention.ms") in _UNLIMITED
        has_no_size_limit = settings.get("retention.bytes", "-1") in _UNLIMITED
        if has_no_time_limit and has_no_size_limit and not is_repartition_topic(topic):  # Streams purges those
            return cls.COMPACT
        return cls.parse(settings.get("cleanup.policy"))


def list_omitted(unknown: Collection[str]) -> list[str]:
    """Return what a retention preview leaves out, given the topics with a general limit and an unknown policy."""
    return [describe_exemption(unknown, SourcePolicy.UNKNOWN)] if unknown else []


def describe_exemption(topics: Collection[str], policy: SourcePolicy) -> str:
    """Say why the general limits do not apply to *topics*, and how to set a limit."""
    names = sorted(topics)
    subject = f"{'topic' if len(names) == 1 else 'topics'} {list_some(names)}"
    is_unknown = policy is SourcePolicy.UNKNOWN
    cause = "cleanup policy in Kafka is unknown" if is_unknown else "old records Kafka does not delete"
    return (
        f"general retention limits do not apply to {subject}, whose {cause}; "
        f'only those in [topics."{names[0] if len(names) == 1 else "NAME"}"] do'
    )
