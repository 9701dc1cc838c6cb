"""Compares the source's ACLs, quotas and SCRAM users with the archived ones. No I/O."""

from collections.abc import Iterator, Sequence
from typing import Any

from tierd.archive.verify.findings import Verdict
from tierd.kafka_client.cluster_requests import AccessResponses
from tierd.remote.metadata.kafka_access import AccessTable, KafkaAccessFile
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.tiering.kafka_metadata.access_merge import merge_access
from tierd.tools.source_check.results import AccessResult, SourceFinding, State


def compare_access(responses: AccessResponses, archived: KafkaAccessFile | None) -> Iterator[AccessResult]:
    """Yield a result for each table, unless it is empty on both sides."""
    source = merge_access(None, responses, now_ms=0)
    for name, table in source.tables.items():
        stored = None if archived is None else archived.tables[name]
        if name in source.unread_tables:
            # Like the topics and groups that ACLs hide, what this user can never read does not change the verdict.
            verdict = Verdict.WARNING if table.state is ReadState.FAILED else Verdict.OK
            finding = SourceFinding(State.UNKNOWN, verdict, f"cannot read them from the source: {responses[name]}")
            yield AccessResult(kind=name, rows=0, findings=[finding])
        elif table.rows or (stored is not None and stored.rows):
            yield AccessResult(kind=name, rows=len(table.rows), findings=list(_compare_rows(table.rows, stored)))


def _compare_rows(rows: Sequence[Any], stored: AccessTable[Any] | None) -> Iterator[SourceFinding]:
    if stored is None:
        yield SourceFinding(
            State.UNKNOWN, Verdict.WARNING, f"the source has {len(rows)}, but the archive has no snapshot"
        )
        return
    added, removed = set(rows).difference(stored.rows), set(stored.rows).difference(rows)
    if not added and not removed:
        return
    detail = f"{len(added)} only in the source, {len(removed)} only in the archive"
    if stored.is_current or stored.state is ReadState.FAILED:
        yield SourceFinding(State.BEHIND, Verdict.WARNING, detail, since_ms=stored.read_ms)
    else:
        yield SourceFinding(State.MISSING, Verdict.FAILURE, f"{detail}, because {stored.state.explanation}")
