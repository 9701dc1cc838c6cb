"""Detects that the archive has replaced offsets which an earlier run of an export or a replay has passed.

An unclean election, a promotion or a recovery to an earlier time gives those offsets to other records, and a position
alone cannot show that. So each position is stored with the leader epoch of the record before it. As in Kafka, two logs
that have the same epoch at an offset are identical up to it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tierd.query.records.not_covered import NotCovered, NotCoveredKind
from tierd.query.records.plan import PartitionLog, load_partition_log
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.remote.format.claims import read_claim, read_newest_claim
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket


@dataclass(frozen=True, slots=True)
class ResumeEpoch:
    """The last archived offset that a run has passed, and its leader epoch. Field names are a format."""

    offset: int
    epoch: int
    is_replaced: bool = False
    """Whether a later run has found another epoch there. It is final, so that every further run reports it too."""


EpochFinder = Callable[[Mapping[int, int]], dict[int, ResumeEpoch]]
"""Returns the epochs to store with positions, by partition."""


class ResumeEpochs:
    """The epochs of one topic during a run. Only the constructor blocks, and any thread can call the methods."""

    def __init__(
        self, bucket: Bucket, logs: Sequence[PartitionLog], from_offset: int, earlier: Mapping[int, ResumeEpoch]
    ) -> None:
        """Compare the epochs of *earlier* runs with the archive. Raises RemoteUnavailable."""
        self._logs = {log.partition: log for log in logs}
        self._from_offset = from_offset
        self._earlier = dict(earlier)
        for number, stored in earlier.items():
            if number in self._logs and not stored.is_replaced and _is_replaced(bucket, self._logs[number], stored):
                self._earlier[number] = replace(stored, is_replaced=True)

    def find_at(self, positions: Mapping[int, int]) -> dict[int, ResumeEpoch]:
        """Return what to store with *positions*. A partition that is left out keeps its stored epoch."""
        epochs = {}
        for number, position in positions.items():
            stored = self._earlier.get(number)
            if stored is not None and stored.is_replaced:
                epochs[number] = stored
            elif found := self._logs[number].segments.find_epoch_before(position):
                offset, epoch = found
                if offset >= (self._from_offset if stored is None else stored.offset):
                    epochs[number] = ResumeEpoch(offset, epoch)
        return epochs

    def describe_replaced(self, resume_at: Mapping[int, int]) -> Iterator[NotCovered]:
        for number, log in self._logs.items():
            stored, position = self._earlier.get(number), resume_at.get(number, 0)
            if stored is not None and stored.is_replaced:
                text = (
                    f"other records have replaced offset {stored.offset} and perhaps earlier ones since an earlier run "
                    "passed them, as after an unclean election; only a new target can include them"
                )
            elif position > max(log.log_end, self._from_offset):
                text = (
                    f"the archive now ends before offset {log.log_end}, but an earlier run reached offset {position}; "
                    "only a new target can include the records that replace those offsets"
                )
            else:
                continue
            message = f"{log.topic}-{number}: {text}"
            yield NotCovered(kind=NotCoveredKind.REPLACED, topic=log.topic, partitions=(number,), message=message)


def mark_displaced(
    contents: ArchiveContents, topic: ArchivedTopic, epochs: Mapping[int, ResumeEpoch]
) -> dict[int, ResumeEpoch]:
    """Return *epochs*, with those marked as replaced that *topic* no longer has, but a displaced topic does."""
    checked = dict(epochs)
    for other in contents.find_displaced(topic):
        for number, stored in epochs.items():
            if number >= min(len(topic.partitions), len(other.partitions)):
                continue
            if other.partitions[number].log_start <= stored.offset < topic.partitions[number].log_start:
                found = load_partition_log(contents, other, number).segments.find_epoch_before(stored.offset + 1)
                if found == (stored.offset, stored.epoch):
                    checked[number] = replace(stored, is_replaced=True)
    return checked


def _is_replaced(bucket: Bucket, log: PartitionLog, stored: ResumeEpoch) -> bool:
    if (found := log.segments.find_epoch_before(stored.offset + 1)) is None:
        return False
    offset, epoch = found
    if epoch == stored.epoch or (offset < stored.offset and epoch < stored.epoch):
        return False
    # A mirror never replaces a record, but gives its own epoch to those that it fetches again after a loss.
    claim = read_claim(bucket.store, bucket.keys, epoch) or read_newest_claim(bucket.store, bucket.keys)
    return claim is None or not claim.mirror


# --- What the first run of an export or replay with `--latest-per-key` stores for later ones. Field names are a format.
@dataclass(frozen=True, slots=True)
class StateBounds:
    end_offsets: dict[int, int]
    """By partition, the offset before which the state is taken. Other partitions have none."""
    compacted: list[int] = field(default_factory=list)
    """The partitions of which compaction may have removed a part of that state."""
    undecodable: list[int] = field(default_factory=list)
    """The partitions with keys that had to be compared as bytes, because they could not be decoded."""
    sharing_keys: list[int] = field(default_factory=list)
    """The partitions with a key that another partition has too, and of which it is unknown which record is the latest.
    Release 0.3.0 did not store them, and release 0.4.0 never knew it."""
    compared: list[int] = field(default_factory=list)
    """The partitions that have keys in common. Their state is decided together, from the start of the selection."""
    had_missing: bool = False
    """Whether the first run could not read all keys, so that further partitions may have keys in common."""
