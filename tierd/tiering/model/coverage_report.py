"""Coverage reports: through which time each partition is archived, and which topics are no longer archived.

Own mode writes one (remote/LAYOUT.md, "Coverage report"). In watch mode, the node reports have the same fields.
"""

from dataclasses import dataclass

from tierd.remote.metadata._stopped_topic import StoppedTopic
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.metadata.node_reports import RecoveryPoint


@dataclass(frozen=True, slots=True, kw_only=True)
class CoverageReport:
    recovery_points: tuple[RecoveryPoint, ...] = ()
    stopped_topics: tuple[StoppedTopic, ...] = ()


COVERAGE = DocumentCodec(CoverageReport)
