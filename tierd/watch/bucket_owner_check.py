"""Checks that the watch-mode instances of this Kafka cluster may write to the bucket. Blocking."""

import os
import threading
from functools import partial

from tierd.base.errors import StartRefused, TierdError
from tierd.base.ids import Uuid
from tierd.reader.catalog.catalog import ARCHIVE_ID, Catalog
from tierd.remote.format import claims
from tierd.remote.format.claims import Archive, check_archive, create_archive, read_archive
from tierd.remote.stores.factory import Bucket


def join_archive(bucket: Bucket, catalog: Catalog, cluster_id: str, now_ms: int) -> None:
    """Initialize the archive in the bucket, or verify that it belongs to this cluster. Raises StartRefused if it
    belongs to another cluster or to a tierd in own mode, and RemoteUnavailable."""
    found, known = read_archive(bucket.store, bucket.keys), catalog.get(ARCHIVE_ID)
    check_archive(found, None if known is None else Uuid.parse(known), bucket.url)
    if found is None:
        new = Archive(archive_id=Uuid(os.urandom(16)), created_ms=now_ms, kafka_cluster=cluster_id)
        found = create_archive(bucket.store, bucket.keys, new)  # if several instances race, one creates it
    require_same_cluster(bucket, found, cluster_id)
    require_unclaimed(bucket)
    catalog.put(ARCHIVE_ID, str(found.archive_id))


def require_same_cluster(bucket: Bucket, found: Archive, cluster_id: str) -> None:
    """Raise StartRefused if the archive belongs to another Kafka cluster."""
    if found.kafka_cluster not in (None, cluster_id):
        raise StartRefused(
            f"{bucket.url} belongs to Kafka cluster {found.kafka_cluster}, but this broker is in cluster "
            f"{cluster_id}; check --remote, and use a separate prefix for each cluster"
        )


def require_unclaimed(bucket: Bucket, after: int | None = None) -> int | None:
    """Raise StartRefused if a tierd in own or mirror mode has claimed the bucket. Also raises RemoteUnavailable.

    The newest claim does not tell, because it may be the fence of an interrupted takeover. Return the newest epoch; a
    later call with that as *after* reads only the claims since.
    """
    epochs = claims.list_claimed_epochs(bucket.store, bucket.keys, after)
    with bucket.transfers.group() as group:
        for claim in group.imap(partial(claims.read_claim, bucket.store, bucket.keys), reversed(epochs)):
            if claim is not None and (claim.topics or claim.mirror or claim.writes_wal):
                owner = f"a tierd in {'mirror' if claim.mirror else 'own'} mode ({claim.describe()})"
                raise StartRefused(f"{bucket.url} is claimed by {owner}; use a separate prefix for watch mode")
    return epochs[-1] if epochs else after


class SharedUnclaimedCheck:
    """Runs `require_unclaimed` once for all the threads that are waiting for it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._started = self._finished = 0
        self._error: TierdError | None = None
        self._checked_epoch: int | None = None

    def require(self, bucket: Bucket) -> None:
        """Like `require_unclaimed`. The result is that of a check that started after this call."""
        earlier = self._started
        with self._lock:
            if self._finished <= earlier:
                self._started += 1
                try:
                    self._checked_epoch = require_unclaimed(bucket, self._checked_epoch)
                    self._error = None
                except TierdError as error:
                    self._error = error
                self._finished = self._started
            if self._error is not None:
                raise self._error
