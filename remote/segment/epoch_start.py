"""The first offset of a leader epoch, as manifests, heads and the status have it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EpochStart:
    epoch: int
    start: int
