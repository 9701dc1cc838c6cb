"""Opens a bucket for the duration of a command."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.config.model import RemoteSettings
from tierd.remote.segment.keyring import NO_KEYS, load_key_ring
from tierd.remote.store_factory import Bucket, open_store
from tierd.remote.wrappers.frozen_keys import FrozenKeyRecorder


@contextmanager
def open_bucket(
    url: str,
    settings: RemoteSettings,
    disk: Disk,
    clock: Clock,
    *,
    writable: bool = False,
    with_keys: bool = False,
    as_of_ms: int | None = None,
) -> Iterator[Bucket]:
    """Yield the bucket, and close it afterwards. It refuses writes unless it is *writable*.

    *with_keys* loads the encryption keys, which only a caller that reads or writes segments needs.
    For *as_of_ms*, see `open_store`. Raises UsageError.
    """
    encryption = settings.encryption
    ring = load_key_ring(encryption.key_files, encryption.writer_key if writable else None) if with_keys else NO_KEYS
    bucket = open_store(url, settings, disk=disk, clock=clock, as_of_ms=as_of_ms)
    with closing(bucket.store):
        yield replace(bucket, store=bucket.store if writable else FrozenKeyRecorder(bucket.store), ring=ring)
