"""Determines which topics a classic group subscribes to, from its members' metadata."""

from tierd.broker.groups.embedded import CONSUMER, ConsumerProtocolError, read_subscription
from tierd.broker.groups.machine import ClassicGroup


def is_subscribed(group: ClassicGroup | None, topic: str) -> bool:
    """Return whether a member may subscribe to *topic*. This is assumed if a consumer's subscription is unknown."""
    topics = subscribed_topics(group)
    return topic in topics if topics is not None else group is not None and group.protocol_type == CONSUMER


def subscribed_topics(group: ClassicGroup | None) -> frozenset[str] | None:
    """Return the union of the members' subscriptions, or None if it cannot be determined."""
    if group is None or group.protocol_type != CONSUMER:
        return None
    if not group.members:
        return frozenset()
    if group.protocol is None:
        return None
    subscriptions = (member.metadata(group.protocol) for member in group.members.values())
    try:
        return frozenset(topic for raw in subscriptions for topic in read_subscription(raw).topics)
    except ConsumerProtocolError:
        return None
