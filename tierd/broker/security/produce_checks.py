"""Authorization checks for Produce. The handler calls them itself, because its fast path bypasses full decoding."""

from collections.abc import Mapping

from tierd.base.ids import TopicPartition
from tierd.broker.security.permissions import ClientPermissions, RequestAuth
from tierd.wire.acl_codes import Operation, ResourceType
from tierd.wire.errors import ErrorCode
from tierd.wire.produce import ProduceRequest
from tierd.wire.produce_fast_path import ProduceTemplate


def may_write(permissions: ClientPermissions, template: ProduceTemplate) -> bool:
    """Return whether a fast path request with this template is fully authorized."""
    if not permissions.may_write(template.topic):
        return False
    name = template.transactional_id
    return name is None or permissions.may(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, name)


def denied_partitions(auth: RequestAuth, request: ProduceRequest) -> Mapping[TopicPartition, ErrorCode]:
    """Return the error of each unauthorized partition. An unauthorized transactional id fails all partitions."""
    name = request.transactional_id
    if name is not None and not auth.transaction(Operation.WRITE, name):
        code = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        return {TopicPartition(topic, index): code for topic, rows in request.topics for index, _ in rows}
    code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
    denied = {topic for topic, _ in request.topics if not auth.may_write(topic)}
    rows = ((topic, index) for topic, rows in request.topics if topic in denied for index, _ in rows)
    return {TopicPartition(topic, index): code for topic, index in rows}


def without_denied(request: ProduceRequest, denied: Mapping[TopicPartition, ErrorCode]) -> ProduceRequest:
    """Return the request without the *denied* partitions."""
    if not denied:
        return request
    allowed = [
        (topic, [row for row in rows if TopicPartition(topic, row[0]) not in denied]) for topic, rows in request.topics
    ]
    return request._replace(topics=allowed)
