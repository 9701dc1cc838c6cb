"""The `leader-epoch-checkpoint` file, which maps each leader epoch to its start offset."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from tierd.base.errors import CorruptFile
from tierd.storage.textfile import encode_rows, parse_number, parse_rows


@dataclass(frozen=True, slots=True, order=True)
class EpochEntry:
    epoch: int
    start_offset: int


def parse_epochs(raw: bytes, where: str = "") -> list[EpochEntry]:
    """Parse a leader epoch checkpoint. Raise CorruptFile unless epochs increase and offsets do not decrease."""
    entries = [
        EpochEntry(parse_number(epoch, at, where), parse_number(start, at, where))
        for at, (epoch, start) in parse_rows(raw, 2, where)
    ]
    for before, after in pairwise(entries):
        if after.epoch <= before.epoch or after.start_offset < before.start_offset:
            raise CorruptFile(where, 0, f"epoch {after.epoch} at offset {after.start_offset} cannot follow {before}")
    return entries


def encode_epochs(entries: Iterable[EpochEntry]) -> bytes:
    return encode_rows(f"{entry.epoch} {entry.start_offset}" for entry in entries)
