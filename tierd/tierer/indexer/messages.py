"""The RPC message from the tierer to the indexer."""

from dataclasses import dataclass

from tierd.config.model import RemoteSettings
from tierd.ipc.rpc import Request
from tierd.tiering.indexing.report import IndexReport


@dataclass(frozen=True)
class IndexTopic(Request[IndexReport]):
    remote: RemoteSettings
    topic: str
    """The name, a dot and the id."""
    partitions: tuple[int, ...]
