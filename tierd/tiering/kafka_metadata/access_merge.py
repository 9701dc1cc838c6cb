"""Combines the ACLs, quotas and user names that one poll has read with the archived ones. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from tierd.config.topic_settings import HOUR_MS
from tierd.kafka_client.cluster_requests import AccessResponses, classify_failure
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.remote.metadata.kafka_access import TABLE_NOUNS, AccessTable, KafkaAccessFile
from tierd.remote.metadata.kafka_read_state import ReadState

REFRESH_MS = HOUR_MS
"""Unchanged rows are written again this often, so that an old file shows that nothing has checked them since."""
CLUSTER_PERMISSIONS = {"acls": "Describe", "quotas": "DescribeConfigs", "users": "Describe"}


def merge_access(
    previous: KafkaAccessFile | None, responses: AccessResponses, now_ms: int, *, has_login: bool = False
) -> KafkaAccessFile:
    before = {} if previous is None else previous.tables
    tables = {name: _merge_table(before.get(name), response, now_ms) for name, response in responses.items()}
    needs_login = has_login or (previous is not None and previous.needs_login)
    return KafkaAccessFile(taken_ms=now_ms, needs_login=needs_login, **tables)


def _merge_table(
    previous: AccessTable[Any] | None, response: Sequence[Any] | RequestFailed, now_ms: int
) -> AccessTable[Any]:
    if not isinstance(response, RequestFailed):
        return AccessTable(ReadState.READ, tuple(sorted(set(response))), now_ms)
    state = classify_failure(response)
    if state is ReadState.NO_AUTHORIZER:
        return AccessTable(state, (), now_ms)
    if previous is None:
        return AccessTable(state)
    if state is ReadState.FAILED and previous.state is not ReadState.READ:
        return previous  # an outage must not hide a lasting cause
    return replace(previous, state=state)


def is_write_due(previous: KafkaAccessFile | None, file: KafkaAccessFile) -> bool:
    if previous is None or previous.needs_login != file.needs_login:
        return True
    pairs = zip(previous.tables.values(), file.tables.values(), strict=True)
    is_changed = any((old.state, old.rows) != (new.state, new.rows) for old, new in pairs)
    has_current_rows = any(table.is_current and table.rows for table in file.tables.values())
    return is_changed or (has_current_rows and abs(file.taken_ms - previous.taken_ms) >= REFRESH_MS)


def describe_unread_access(file: KafkaAccessFile, responses: AccessResponses, section: str) -> Iterator[str]:
    """Yield a warning for each reason that tables could not be read. Messages refer to the settings in *section*."""
    nouns: dict[str, list[str]] = {}
    for name, table in file.unread_tables.items():
        reason = str(responses[name])
        if table.state is ReadState.DENIED:
            permission = f"the {CLUSTER_PERMISSIONS[name]} permission on the cluster"
            reason = f"the Kafka user in {section}.client lacks {permission}"
        nouns.setdefault(reason, []).append(f"{TABLE_NOUNS[name]}s")
    for reason, (*others, last) in nouns.items():
        subject = f"{', '.join(others)} and {last}" if others else last
        yield f"{subject} are not archived: {reason}"
