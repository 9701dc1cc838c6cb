"""Tells an archive node with a few listings that a bucket has not changed, so that it need not scan it. Blocking."""

from collections.abc import Hashable

from tierd.remote.store_factory import Bucket


class ChangeCheck:
    """Compares the write-ahead log, the claims, the topic files and the heads with those before the last scan."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._scanned: list[Hashable] = []
        self._listed: list[Hashable] = []

    def has_changed(self) -> bool:
        """Return whether a scan may find anything new. Raises RemoteUnavailable.

        It stops at the first difference, because a bucket that is being written has one at each poll.
        """
        keys, scanned = self._bucket.keys, self._scanned
        self._scanned, self._listed = [], []
        folders = keys.wal_folder.removesuffix("/"), keys.owner_folder, keys.topics_folder, keys.partitions_folder
        for number, folder in enumerate(folders):
            listed = tuple((info.key, info.etag) for info in self._bucket.store.list(folder))
            self._listed.append(hash(listed) if all(etag for _, etag in listed) else object())  # "" proves nothing
            if number < len(scanned) and self._listed[number] != scanned[number]:
                return True
        return self._listed != scanned

    def confirm(self) -> None:
        """Record that the node is up to date with what the last `has_changed` has listed."""
        self._scanned = self._listed
