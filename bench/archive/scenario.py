"""The conditions of a measurement, and the named variants of the default ones."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from bench.archive.proxy import CLOUD, Network
from bench.archive.workload import EVENT_BATCHES, Payload, Shape


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """What is archived, and where to."""

    shape: Shape
    network: Network = CLOUD
    scheme: str = "http"
    """`http` or `https`."""
    payload: Payload = Payload.RANDOM
    encrypted: bool = False
    settings: tuple[str, ...] = ()
    """`--set` arguments for tierd."""
    variant: str | None = None
    with_baseline: bool = True

    def __str__(self) -> str:
        records = self.payload.value if self.payload in EVENT_BATCHES else None
        return ", ".join(filter(None, (str(self.shape), records, self.variant)))


VARIANTS: dict[str, Callable[[Scenario], Scenario]] = {
    "https": lambda base: replace(base, scheme="https"),
    "zstd-encrypted": lambda base: replace(
        base, payload=Payload.TEXT, encrypted=True, settings=("remote.compression=zstd", *base.settings)
    ),
}
