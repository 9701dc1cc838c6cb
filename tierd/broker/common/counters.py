"""The broker's counters since startup, which the metrics and the status read."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Counters:
    """Monotonically increasing counters. Event loop thread only."""

    requests: Counter[int] = field(default_factory=Counter)
    """By API key."""
    bad_requests: int = 0
    handshakes_failed: int = 0
    """TLS handshakes."""
    authentications_failed: int = 0
    """SASL authentications."""
    sessions_expired: int = 0
    """Connections closed because the client did not re-authenticate in time."""
    denied: int = 0
    """Operations denied by ACLs."""
    throttled: int = 0
    """Requests that were throttled."""
    throttled_ms: int = 0
    """Total throttle time."""
    produced_bytes: int = 0
    fetched_bytes: int = 0
    """From local and remote storage."""
    fetched_remote_bytes: int = 0
    remote_reads_failed: int = 0
    cleanings: int = 0
    cleanings_failed: int = 0
    cleaned_bytes: int = 0
    """Size of the compacted segments before compaction."""
    kept_bytes: int = 0
    """Their size after compaction."""
    commits: int = 0
    """Flushes that requests waited for."""
    committed_requests: int = 0
    """Appends that those flushes completed."""
