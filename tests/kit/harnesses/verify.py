"""Runs the engine of `tierd verify` on buckets, and corrupts objects for it."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.reader.catalog.remote_segment import RemoteSegment, TopicState
from tierd.reader.verify.checkpoint import Budget, LocalState, VerifyCheckpoint, starting_checkpoint
from tierd.reader.verify.findings import Verdict
from tierd.reader.verify.verifier import Verifier, VerifyProgress, VerifyReport
from tierd.remote import crc
from tierd.remote.store import ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView

FRESH = VerifyCheckpoint(url="memory:", deep=False, percent=100.0)
DEEP = replace(FRESH, deep=True)


@dataclass
class VerifyHarness:
    """Each call is one run of verify. The checkpoint is kept between runs, as the command does."""

    bucket: Bucket
    checkpoint: VerifyCheckpoint | None = None
    seen: list[VerifyProgress] = field(default_factory=list)

    def __call__(
        self,
        fresh: VerifyCheckpoint = DEEP,
        *,
        budget: Budget | None = None,
        start_over: bool = False,
        threads: int | None = 3,
        local: LocalState | None = None,
    ) -> VerifyReport:
        def save(checkpoint: VerifyCheckpoint) -> None:
            self.checkpoint = checkpoint

        return Verifier(
            self.bucket,
            FakeClock(),
            starting_checkpoint(self.checkpoint, fresh, start_over=start_over),
            budget=budget or Budget(),
            threads=threads,
            save=save,
            report=self.seen.append,
            local=local,
        ).run()


def verdicts(report: VerifyReport) -> list[tuple[Verdict, int, int]]:
    (partition,) = report.checkpoint.reports
    return [(found.verdict, found.start, found.stop) for found in partition.ranges]


def reasons(report: VerifyReport) -> str:
    return "\n".join(
        text for partition in report.checkpoint.reports for found in partition.ranges for text in found.reasons
    )


def topic_of(view: PartitionView, *, adopted: bool = True, **config: str) -> TopicState:
    """Return the topic of *view* for `TiererHarness.open`. Without it, no topic file is written."""
    settings = {name.replace("_", "."): value for name, value in config.items()}
    return TopicState(
        topic=view.name.topic,
        topic_id=view.id.topic_id,
        partitions=view.id.partition + 1,
        config=settings,
        created_ms=1,
        adopted=adopted,
    )


def with_copy(tmp_path: Path, work: Callable[[TiererHarness, VerifyHarness, list[RemoteSegment]], None]) -> None:
    """Run *work* on a partition of several segments that is fully uploaded and has a head."""

    async def run(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity(), topics=(topic_of(view),))
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        rows = [row.remote for row in harness.catalog.segments(view.id)]
        assert len(rows) > 3
        work(harness, VerifyHarness(Bucket(harness.store, KEYS, "memory:")), rows)

    run_with_tierer(tmp_path, run)


def replaced(store: ObjectStore, key: str, change: Callable[[bytes], bytes]) -> None:
    """Replace an object's content but keep its user metadata, as silent corruption would."""
    info, raw = store.get_with_info(key)
    new = change(raw)
    store.put(key, new, crc32c=crc.crc32c(new), metadata=info.metadata)


def flip(raw: bytes) -> bytes:
    return raw[:-1] + bytes([raw[-1] ^ 1])
