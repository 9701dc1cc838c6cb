"""The RPC message from the tierer to the indexer."""

from dataclasses import dataclass

from tierd.config.model import RemoteSettings
from tierd.ipc.rpc import Request
from tierd.tiering.indexing.report import IndexReport


@dataclass(frozen=True)
class IndexResult:
    report: IndexReport
    damaged: tuple[tuple[int, int, int], ...]
    """The partition, start and stop of each range whose objects were missing or corrupt."""


@dataclass(frozen=True)
class IndexTopic(Request[IndexResult]):
    remote: RemoteSettings
    topic: str
    """The name, a dot and the id."""
    partitions: tuple[int, ...]
