"""Finds what `tierd erase` has ever erased of a partition, in all versions of its head.

The current head is not enough, because another client may have deleted it, overwritten it or rolled it back.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice

from tierd.remote.as_of.version_index import iter_key_versions
from tierd.remote.as_of.version_reads import read_head_version
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.metadata.heads import Head, with_erased_to
from tierd.remote.metadata.version_links import VersionLink, find_unlinked
from tierd.remote.transfer.scheduler import TransferScheduler

_BATCH_VERSIONS = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Erasure:
    """The fields in which a head records its erasures; see `HeadFields`. It is false if nothing was erased."""

    erased_to: int = 0
    erased_all: bool = False
    erased_epoch: int | None = None
    erased_epoch_end: int | None = None
    erased_before_epoch: int = 0

    @classmethod
    def of(cls, head: Head) -> Erasure:
        return cls(
            erased_to=head.erased_to,
            erased_all=head.erased_all,
            erased_epoch=head.erased_epoch,
            erased_epoch_end=head.erased_epoch_end,
            erased_before_epoch=head.erased_before_epoch,
        )

    def __bool__(self) -> bool:
        return bool(self.erased_to or self.erased_all or self.erased_before_epoch)

    def merge(self, other: Erasure) -> Erasure:
        """Return the one that reaches further."""
        before_epoch = max(self.erased_before_epoch, other.erased_before_epoch)
        return replace(max(self, other, key=Erasure._rank), erased_before_epoch=before_epoch)

    def apply(self, head: Head) -> Head:
        """Return *head* with this erasure, unless it already has one that reaches as far."""
        merged = Erasure.of(head).merge(self)
        is_recovered_since = head.node is None and 0 < merged.erased_to == head.erased_to  # own mode clears the flag
        adds_all = merged.erased_all and not head.erased_all and not is_recovered_since
        stop = max(merged.erased_to, head.end_offset) if adds_all else merged.erased_to
        return replace(
            with_erased_to(head, stop, erased_all=adds_all),
            erased_epoch=merged.erased_epoch,
            erased_epoch_end=merged.erased_epoch_end,
            erased_before_epoch=merged.erased_before_epoch,
        )

    def _rank(self) -> tuple[int, bool, int, int]:
        epoch = -1 if self.erased_epoch is None else self.erased_epoch
        return self.erased_to, self.erased_all, epoch, self.erased_epoch_end or 0


def find_erasure(
    reader: VersionReader, transfers: TransferScheduler, head_key: str, versions: Iterable[ObjectVersion] | None = None
) -> Erasure:
    """Return the furthest erasure in any readable version of a head. Raise RemoteUnavailable or HistoryUnavailable.

    *versions* saves the listing. They must be consecutive, newest first.
    """
    remaining = iter(iter_key_versions(reader, head_key) if versions is None else versions)
    furthest = Erasure()
    while batch := list(islice(remaining, _BATCH_VERSIONS)):
        for erasure in _read_chain_ends(reader, transfers, [item for item in reversed(batch) if not item.marker]):
            furthest = furthest.merge(erasure)
    return furthest


def _read_chain_ends(
    reader: VersionReader, transfers: TransferScheduler, oldest_first: Sequence[ObjectVersion]
) -> Iterator[Erasure]:
    """Yield the erasure of each version that tierd is not proven to have replaced. Its own writes never lower one."""

    @cache
    def read(index: int) -> tuple[VersionLink | None, Erasure]:
        head = read_head_version(reader, oldest_first[index])
        return (None, Erasure()) if head is None else (head.link, Erasure.of(head))

    if not oldest_first:
        return
    unlinked = find_unlinked([version.etag for version in oldest_first], lambda index: read(index)[0])
    with transfers.group() as group:
        for _, erasure in group.imap(read, [index - 1 for index in (*unlinked, len(oldest_first))]):
            yield erasure
