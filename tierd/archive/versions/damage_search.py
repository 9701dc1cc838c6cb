"""Finds damage in a versioned bucket: the deletes and overwrites that tierd cannot prove to be its own.

The search needs only the bucket, so every instance and command gets the same result. It needs all versions of the
period that it covers, so it continues from the purge record. Calls block, and raise the bucket's errors.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, dropwhile, filterfalse, groupby, islice

from tierd.archive.versions.changes import Change, History, has_same_content, iter_changes, list_history, read_document
from tierd.archive.versions.document_evidence import DOCUMENT_KINDS, find_foreign_rewrites
from tierd.archive.versions.head_history import HeadHistory
from tierd.archive.versions.partition_evidence import PartitionEvidence
from tierd.archive.versions.series_evidence import find_foreign_deletes
from tierd.archive.versions.wal_evidence import WalEvidence
from tierd.base.clock import END_OF_TIME_MS
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.metadata.purge_record import PURGE_RECORD, Damage, PurgeRecord, merge_damage
from tierd.remote.object_keys import (
    CommitFileKey,
    HeadKey,
    IndexKey,
    KafkaSnapshotKey,
    Keys,
    NumberedKey,
    ObjectKind,
    PageKey,
    PurgeRecordKey,
    SegmentObject,
    WalKey,
)
from tierd.remote.store_factory import Bucket

_HISTORY_VERSIONS = 1_000
"""A key with more versions is checked in pieces, which bounds memory and lets them run in parallel."""

_Check = Callable[[], Iterable[Change]]
"""Returns the changes that are damage, among those of one key or folder."""


def read_purge_record(bucket: Bucket, reader: VersionReader) -> tuple[PurgeRecord, str | None]:
    """Return the record that reaches furthest, and the ETag of the current object, if there is one.

    All versions count, because another client may have damaged the record too.
    """
    history = list_history(reader, bucket.keys.purge_record)
    best = PurgeRecord(url=bucket.url)
    with bucket.transfers.group() as group:
        records = group.imap(partial(read_document, reader, PURGE_RECORD), history)
        for version, record in zip(history, records, strict=True):
            if record is not None and record.url == bucket.url:
                searched_to_ms = min(record.searched_to_ms, version.modified_ms)  # in case a clock was ahead
                if searched_to_ms >= best.searched_to_ms:
                    best = replace(record, searched_to_ms=searched_to_ms)
    return best, history[-1].etag if history and not history[-1].marker else None


def find_damage(
    bucket: Bucket, reader: VersionReader, since_ms: int = 0, until_ms: int = END_OF_TIME_MS
) -> list[Damage]:
    """Return the damage after *since_ms*, up to and including *until_ms*, in ascending order."""
    checks = _Search(reader, bucket.keys, since_ms, until_ms).iter_checks(bucket.keys.prefix)
    with bucket.transfers.group() as group:
        return merge_damage(chain.from_iterable(group.imap_unordered(_run_check, checks)))


def iter_foreign_changes(
    bucket: Bucket, reader: VersionReader, prefixes: Iterable[str], since_ms: int = 0
) -> Generator[list[Change]]:
    """Lazily yield the single changes that `find_damage` merges: a possibly empty list for each key or folder checked.

    Each of the *prefixes* must cover whole folders.
    """
    search = _Search(reader, bucket.keys, since_ms, END_OF_TIME_MS)
    with bucket.transfers.group() as group:
        yield from group.imap(lambda check: list(check()), chain.from_iterable(map(search.iter_checks, prefixes)))


def _run_check(check: _Check) -> list[Damage]:
    return merge_damage(map(_to_damage, check()))


def _to_damage(change: Change) -> Damage:
    why = "deleted" if change.is_delete else "overwritten"
    return Damage(first_ms=change.time_ms, last_ms=change.time_ms, key=change.key, why=why)


@dataclass(frozen=True, slots=True)
class _Search:
    """Lists the bucket once, and selects the evidence for each kind of key."""

    reader: VersionReader
    keys: Keys
    since_ms: int
    until_ms: int

    def iter_checks(self, prefix: str) -> Iterator[_Check]:
        for path, folder in groupby(self._iter_histories(prefix), lambda history: history[0].key.rpartition("/")[0]):
            is_wal = f"{path}/" == self.keys.wal_folder
            yield from (self._iter_wal_checks if is_wal else self._iter_folder_checks)(folder)

    def _iter_wal_checks(self, folder: Iterable[History]) -> Iterator[_Check]:
        evidence = WalEvidence(self.reader, self.keys)
        objects = (history for history in folder if isinstance(self.keys.parse(history[0].key), WalKey))
        changes = chain.from_iterable(map(iter_changes, objects))
        while batch := list(islice(changes, _HISTORY_VERSIONS)):
            yield partial(evidence.find_foreign_changes, batch)

    def _iter_folder_checks(self, folder: Iterable[History]) -> Iterator[_Check]:
        series: list[History] = []
        partition: list[History] = []
        for history in folder:
            match name := self.keys.parse(history[0].key):
                case None | IndexKey() | PurgeRecordKey():
                    pass  # no read or restore depends on these
                case NumberedKey() | KafkaSnapshotKey() | CommitFileKey():
                    series.append(history)
                case SegmentObject() | PageKey():
                    partition.append(history)
                case _ if len(history) == 1:
                    pass
                case HeadKey():
                    yield partial(self._check_head, name, history)
                case _:
                    changes = list(iter_changes(history))
                    yield partial(find_foreign_rewrites, self.reader, DOCUMENT_KINDS[type(name)], changes)
        if changes := _list_changes(series):
            yield partial(self._check_series, series, changes)
        if changes := _list_changes(partition):
            yield partial(self._check_partition, changes, _find_commit_times(partition, changes))

    def _iter_histories(self, prefix: str) -> Iterator[History]:
        """Yield each key's versions that were current during the period. Adjacent pieces share a version."""
        for _, versions in groupby(self.reader.iter_versions(prefix), lambda version: version.key):
            newest_first: list[ObjectVersion] = []
            for version in dropwhile(lambda version: version.modified_ms > self.until_ms, versions):
                if len(newest_first) == _HISTORY_VERSIONS:
                    yield newest_first[::-1]
                    del newest_first[:-1]
                newest_first.append(version)
                if version.modified_ms <= self.since_ms:
                    break
            if newest_first:
                yield newest_first[::-1]

    def _check_head(self, name: HeadKey, history: History) -> Iterator[Change]:
        evidence = PartitionEvidence(self.reader, self.keys, name, self.since_ms)
        return filterfalse(evidence.follows_tombstone, HeadHistory(self.reader, self.keys, history).breaks)

    def _check_series(self, series: Sequence[History], changes: Sequence[Change]) -> Iterator[Change]:
        yield from find_foreign_deletes(self.keys, series, (change for change in changes if change.is_delete))
        yield from (change for change in changes if not change.is_delete and not has_same_content(self.reader, change))

    def _check_partition(self, changes: Sequence[Change], commit_times: Mapping[str, int]) -> Iterator[Change]:
        key = self.keys.parse(changes[0].key)
        assert isinstance(key, SegmentObject | PageKey)
        name = key.name if isinstance(key, SegmentObject) else key
        evidence = PartitionEvidence(self.reader, self.keys, name, self.since_ms)
        for change in changes:
            is_own = evidence.is_own(change, commit_times.get(_manifest_key(change.key)))
            if not is_own and not has_same_content(self.reader, change):
                yield change


def _list_changes(histories: Iterable[History]) -> list[Change]:
    return [change for history in histories for change in iter_changes(history)]


def _find_commit_times(folder: Iterable[History], changes: Iterable[Change]) -> dict[str, int]:
    """Return when the manifest of each changed segment was written, by its key."""
    manifests = {_manifest_key(change.key) for change in changes}
    newest_first = (version for history in folder if history[0].key in manifests for version in reversed(history))
    return {version.key: version.modified_ms for version in newest_first if not version.marker}


def _manifest_key(key: str) -> str:
    return key.rpartition(".")[0] + ObjectKind.MANIFEST
