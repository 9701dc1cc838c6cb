"""Creates the `ObjectStore` for a bucket URL."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import UsageError
from tierd.base.files import Disk
from tierd.base.garbage_collection import loading_modules
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.config.model import RemoteSettings
from tierd.config.problems import without_credentials
from tierd.config.urls import BucketLocation, advise_on_azure_url, parse_bucket_url
from tierd.remote.features.server import as_server_store, describe_backend
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing, load_key_ring
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectStore
from tierd.remote.stores.file.store import FileStore
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.metering import MeteredStore, UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits
from tierd.remote.wrappers.read_only import FrozenKeyRecorder

_DIRECTORY_BUCKET = "--x-s3"
"""The suffix that AWS reserves for the names of directory buckets (S3 Express One Zone)."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """An open store and the keys under the URL's prefix."""

    store: ObjectStore
    keys: Keys
    url: str
    ring: KeyRing = NO_KEYS
    """Set by callers that read or write segments; see `keyring.load_key_ring`."""
    limits: RateLimits | None = None
    """The store's rate limits, set by callers that inspect or change them."""
    transfers: TransferScheduler = field(default_factory=TransferScheduler, compare=False)
    """Runs all work on the bucket. A process opens its bucket once, so that it has one scheduler."""
    as_of_ms: int | None = None
    """The past time at which the store shows the bucket, or None for the present."""
    lost_in_wal: Mapping[PartitionId, Sequence[Span]] = field(default_factory=dict, compare=False)
    """If the store shows the write-ahead log as segments, the offsets that can be gaps only in its heads: those of
    missing or corrupt WAL objects, and those between the segments that follow a stored head."""

    def independent_time_ms(self) -> int | None:
        """Return the server's time, or None if it has not responded yet or the store uses this host's clock."""
        server = as_server_store(self.store)
        shares_clock = server is not None and server.shares_host_clock
        has_own_clock = describe_backend(self.url).has_server_clock and not shares_clock
        return self.store.now_ms() if has_own_clock else None


def parse_location(url: str) -> BucketLocation:
    """Parse a bucket URL. The directory of a `file:` URL has already been made absolute. Raise UsageError."""
    try:
        return parse_bucket_url(url)
    except ValueError as error:
        is_azure = url.startswith("az:") or advise_on_azure_url(url)
        advice = error if is_azure else "use s3://BUCKET/PREFIX/, az://CONTAINER/PREFIX/ or file:DIR"
        raise UsageError(f"{without_credentials(url)!r} is not a bucket URL: {advice}") from None


def advise_on_empty_location(url: str) -> str:
    """Return the remedy for a URL at which no archive was found."""
    prefix = parse_location(url).prefix if url.startswith(("s3://", "az://")) else ""
    hint = f"; a trailing slash is part of it, so try {url}/" if prefix and not prefix.endswith("/") else ""
    return f"check --remote, including the prefix{hint}"


def create_limits(settings: RemoteSettings, clock: Clock) -> RateLimits:
    limits = RateLimits(clock)
    update_limits(limits, settings)
    return limits


def update_limits(limits: RateLimits, settings: RemoteSettings) -> None:
    limits.change(
        upload=settings.upload_per_second,
        download=settings.download_per_second,
        requests=settings.requests_per_second,
    )


def open_store(
    url: str,
    settings: RemoteSettings,
    *,
    disk: Disk,
    clock: Clock,
    meter: UsageMeter | None = None,
    limits: RateLimits | None = None,
    as_of_ms: int | None = None,
) -> Bucket:
    """Create the store for *url* without sending a request. Raise UsageError for an invalid URL.

    *limits* defaults to those in *settings*. An S3 store probes the server's capabilities before its first write.
    With *as_of_ms*, the result is an `AsOfStore`, whose first read checks that the bucket can show that time.
    """
    location = parse_location(url)
    if as_of_ms is not None and not describe_backend(url).has_readable_versions:
        raise UsageError(f"cannot read {url} as of an earlier time: --as-of needs an S3 bucket with versioning")
    limits = limits or create_limits(settings, clock)
    keys = Keys(location.prefix)
    transfers = TransferScheduler(clock, settings.memory_bytes)
    store: ObjectStore
    if location.scheme == "file":
        store = FileStore(Path(location.bucket), disk=disk, clock=clock)
        if meter is not None or limits.any:
            store = MeteredStore(store, meter or UsageMeter(), limits)
    elif location.scheme == "az":
        try:
            with loading_modules():
                from tierd.remote.stores.azure.store import AzureStore

                store = AzureStore(location.bucket, settings, clock, meter or UsageMeter(), limits, transfers)
        except ImportError as error:
            raise UsageError(
                f"az:// needs tierd's extra `azure`: pip install azure-identity azure-storage-blob ({error})"
            ) from error
    else:
        if location.bucket.endswith(_DIRECTORY_BUCKET):
            raise UsageError(
                f"{url} is an S3 directory bucket, whose listings are unsorted and lack StartAfter: use a general"
                " purpose bucket"
            )
        with loading_modules():
            from tierd.remote.stores.s3.capability_probe import Prober  # imported lazily, because boto3 is slow to load
            from tierd.remote.stores.s3.client import S3Options
            from tierd.remote.stores.s3.store import S3Store

            options, limiter = S3Options.of(settings), transfers.concurrency
            store = S3Store(location.bucket, options, clock=clock, meter=meter, limits=limits, limiter=limiter)
        store.prober = Prober(store, keys.own_folder, clock, transfers)
    if as_of_ms is not None:
        from tierd.remote.features.versioning import as_version_reader
        from tierd.remote.stores.as_of.store import AsOfStore

        reader = as_version_reader(store)
        assert reader is not None
        store = AsOfStore(reader, keys, as_of_ms, url=url, transfers=transfers)
    return Bucket(store, keys, url, transfers=transfers, as_of_ms=as_of_ms)


# --- Opens a bucket for the duration of a command.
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
