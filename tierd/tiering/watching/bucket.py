"""Whether tierds beside the brokers of this Kafka cluster may write to the bucket. Blocking."""

import os

from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.remote import owner
from tierd.remote.archive_id import Archive, check_archive, create_archive, read_archive
from tierd.remote.open import Bucket
from tierd.tiering.catalog import Catalog
from tierd.tiering.opening import ARCHIVE


def enter(bucket: Bucket, catalog: Catalog, cluster_id: str, now_ms: int) -> None:
    """Make the archive, or find out that it is this cluster's.

    Raises StartRefused when it is of another cluster, or a tierd has it that has the logs itself; RemoteUnavailable.
    """
    found, known = read_archive(bucket.store, bucket.keys), catalog.get(ARCHIVE)
    check_archive(found, None if known is None else Uuid.parse(known), bucket.url)
    if found is None:
        made = Archive(archive_id=Uuid(os.urandom(16)), created_ms=now_ms, kafka_cluster=cluster_id)
        found = create_archive(bucket.store, bucket.keys, made)  # several begin at once: one makes it
    if found.kafka_cluster not in (None, cluster_id):
        raise StartRefused(
            f"{bucket.url} is the archive of the Kafka cluster {found.kafka_cluster}, this broker is of {cluster_id}:"
            " check --remote; another cluster needs a prefix of its own"
        )
    require_unclaimed(bucket)
    catalog.put(ARCHIVE, str(found.archive_id))


def require_unclaimed(bucket: Bucket) -> None:
    """Raises StartRefused when a tierd has the bucket that has the logs itself; RemoteUnavailable."""
    claim = owner.newest_claim(bucket.store, bucket.keys)
    if claim is not None and claim.topics:
        raise StartRefused(
            f"{bucket.url} is claimed by a tierd that has the logs itself ({claim.describe()}): an archive beside a"
            " Kafka cluster needs a prefix of its own"
        )
