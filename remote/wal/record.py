"""The WAL record, which says where the write-ahead log begins, and shows if its last objects have disappeared."""

import base64
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.wal.tables import PartitionState, parse_state


@dataclass(frozen=True, slots=True, kw_only=True)
class WalRecord:
    first: WalPosition
    """Earlier objects are not needed. It is after `last` if none is."""
    last: WalPosition = WAL_START
    """A confirmed object. Later ones may exist."""
    cut_ms: int | None = None
    state: str = ""
    """The state section of `last`, in base64."""
    created_ms: int = 0
    """The record did not exist before this time."""

    def with_last(self, position: WalPosition, cut_ms: int, state_section: bytes) -> WalRecord:
        return replace(self, last=position, cut_ms=cut_ms, state=base64.b64encode(state_section).decode())

    def parse_state(self, where: str) -> dict[PartitionId, PartitionState]:
        """Raise CorruptFile."""
        try:
            raw = base64.b64decode(self.state, validate=True)
        except ValueError as error:
            raise CorruptFile(where, 0, "its state is not base64") from error
        return {} if self.last == WAL_START else parse_state(raw, where)


WAL_RECORD = DocumentCodec(WalRecord)
