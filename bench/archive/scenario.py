"""The conditions of a measurement, and the named variants of the default ones."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from bench.archive.proxy import CLOUD, LOOPBACK, Network
from bench.archive.workload import EVENT_BATCHES, Payload, Shape


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """What is archived, and where to."""

    shape: Shape
    network: Network = CLOUD
    scheme: str = "http"
    """`http`, `https` or `file`."""
    payload: Payload = Payload.RANDOM
    encrypted: bool = False
    settings: tuple[str, ...] = ()
    """`--set` arguments for tierd."""
    variant: str | None = None
    with_baseline: bool = True

    def __str__(self) -> str:
        records = self.payload.value if self.payload in EVENT_BATCHES else None
        return ", ".join(filter(None, (str(self.shape), records, self.variant)))


@dataclass(frozen=True, slots=True)
class Variant:
    """A change to the default scenario, and the shapes that it runs with unless others are given."""

    apply: Callable[[Scenario], Scenario]
    shapes: tuple[str, ...]


VARIANTS = {
    "https": Variant(lambda base: replace(base, scheme="https"), ("48x16MiB",)),
    "zstd-encrypted": Variant(
        lambda base: replace(
            base, payload=Payload.TEXT, encrypted=True, settings=("remote.compression=zstd", *base.settings)
        ),
        ("48x16MiB",),
    ),
    "single-record": Variant(lambda base: replace(base, payload=Payload.SINGLE), ("1x50000KiB",)),  # 200,000 batches
    "no-latency": Variant(lambda base: replace(base, network=LOOPBACK), ("1x512MiB", "500x128KiB")),
    "file": Variant(lambda base: replace(base, scheme="file"), ("1x512MiB", "500x128KiB")),
}
