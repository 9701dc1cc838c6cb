"""Retention of topics that Kafka has deleted: the evidence that it requires, and its steps in the bucket."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import CLUSTER_ID, write_partition
from kit.builders.legacy import T0_MS
from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import NO_ID, TopicPartition, Uuid
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.kafka_client.admin import ClusterUnavailable
from tierd.reader.catalog.catalog import Catalog
from tierd.remote.format.claims import ARCHIVE, CLAIM, ClaimHolder, OwnerClaim, TopicStart, read_archive
from tierd.remote.format.heads import HEAD, Head, read_head
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.topic_files import TopicHistory, TopicIdFile
from tierd.remote.store import DeleteOutcome
from tierd.tiering.context.bucket_usage import Pause
from tierd.watch.cluster.cluster_client import TopicLookup, is_deleted
from tierd.watch.deletion.deleted_topics import DeletedTopicRetention

NAME = TopicPartition("orders", 0)
OLD, NEW, KAFKAS = Uuid(b"o" * 16), Uuid(b"n" * 16), Uuid(b"k" * 16)
ASSIGNED = TopicHistory(topic_id=OLD, cluster_id=CLUSTER_ID, created_ms=1, watched=True)
LIMITS = {"retention.ms": str(DAY_MS), "tierd.delete.delay.ms": str(HOUR_MS)}


@pytest.mark.parametrize(
    ("history", "reported", "expected"),
    [
        (None, {"orders": None}, True),
        (None, {"orders": NEW}, True),
        (None, {"orders": OLD}, False),
        (None, {"orders": NO_ID}, False),
        (None, {}, False),
        (ASSIGNED, {"orders": None}, True),
        (ASSIGNED, {"orders": NEW}, False),
        (replace(ASSIGNED, kafka_topic_id=KAFKAS), {"orders": KAFKAS}, False),
        (replace(ASSIGNED, kafka_topic_id=KAFKAS), {"orders": NEW}, True),
        (replace(ASSIGNED, watched=False), {"orders": None}, False),
        (replace(ASSIGNED, cluster_id="another"), {"orders": None}, False),
    ],
)
def test_only_a_statement_by_the_cluster_is_evidence(
    history: TopicHistory | None, reported: dict[str, Uuid | None], expected: bool
) -> None:
    assigned = TopicIdFile(topic="orders", histories=() if history is None else (history,))
    assert is_deleted(OLD, assigned, TopicLookup(CLUSTER_ID, reported, {})) is expected


class Archive(WatchTiererHarness):
    """A partition with the segments [0, 4), [4, 8) and [8, 12) in the bucket. Its records are one second apart."""

    def __init__(self, root: Path) -> None:
        self.root, self.clock, self.cluster = root, FakeClock(T0_MS), FakeClusterClient()
        write_partition(root / "data", str(NAME), (0, 4, 8, 12, 12))
        self.cluster.lead(NAME, 12)
        super().__init__(root, MemoryStore(self.clock), root / "data", 1, "127.0.0.1:1", "*")
        self.context, self.pipeline = self.tierer.context, self.tierer.pipeline
        self.pipeline.poller.cluster = self.cluster  # type: ignore[assignment]
        self.lookup: TopicLookup | None = TopicLookup(CLUSTER_ID, {"orders": None}, {})
        self.context.clock_guard = ClockGuard(self.clock, 300_000)
        self.catalogs: list[Catalog] = []

    async def archive_and_delete(self) -> None:
        """The pins are kept, as on a node that has not seen the uploads yet."""
        await self.tierer.join_archive()
        await self.pipeline.run_once()
        await self.tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
        (self.part,) = self.pipeline.broker.replicas
        shutil.rmtree(self.root / "data" / str(NAME))
        await self.pipeline.run_once()
        self.configure(topics={"orders": LIMITS})
        self.clock.advance(DAY_MS + 7_500)  # two segments have expired

    def configure(self, **layers: dict) -> None:
        self.context.options = replace(self.context.options, topics=TopicDefaults(tiering=True, **layers))

    def node(self, number: int = 1) -> DeletedTopicRetention:
        self.catalogs.append(catalog := Catalog.open(self.root / f"deleted-{number}.sqlite"))
        broker, blocking_reason = self.pipeline.broker, self.tierer.retention.blocking_reason
        return DeletedTopicRetention(self.context, catalog, self.inventory, broker, self._look_up, blocking_reason)

    def _look_up(self, names: Collection[str]) -> TopicLookup:
        if self.lookup is None:
            raise ClusterUnavailable("no response")
        return self.lookup

    async def check(self, *nodes: DeletedTopicRetention, times: int = 2) -> None:
        for _ in range(times):
            await asyncio.to_thread(self.inventory.scan, incremental=True)
            await asyncio.gather(*(node.run_once() for node in nodes))

    @property
    def head(self) -> Head:
        stored = read_head(self.store, KEYS, "orders", self.part.topic_id, 0)
        assert stored is not None
        return stored.head

    def put_head(self, **fields: object) -> None:
        HEAD.put(self.store, KEYS.head("orders", self.part.topic_id, 0), replace(self.head, **fields))

    @property
    def keys(self) -> list[str]:
        return [info.key for info in self.store.list(KEYS.partition_folder("orders", self.part.topic_id, 0))]

    @property
    def state(self) -> tuple[int, list[int], list[int]]:
        """The log start offset, the segments in the head, and those that have objects."""
        bases = sorted({int(key.rpartition("/")[2][:20]) for key in self.keys})
        return self.head.log_start, [entry.base for entry in self.head.entries], bases

    @property
    def errors(self) -> str:
        return "; ".join(failure.error for failure in self.context.failures.current())


INTACT, RELEASED, DELETED = (0, [0, 4, 8], [0, 4, 8]), (8, [0, 4, 8], [0, 4, 8]), (8, [8], [8])


def run(root: Path, test: Callable[[Archive], Awaitable[None]]) -> None:
    async def main() -> None:
        archive = Archive(root)
        try:
            await archive.archive_and_delete()
            await test(archive)
        finally:
            await archive.close()
            for catalog in archive.catalogs:
                catalog.close()

    asyncio.run(main())


def test_log_start_moves_first_and_objects_are_deleted_after_the_delay(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        node = archive.node()
        await archive.check(node, times=1)
        assert archive.state == INTACT  # one response is not enough
        await archive.check(node, times=1)
        assert archive.state == RELEASED
        archive.clock.advance(HOUR_MS - 1)
        await archive.check(node := archive.node())  # a restart keeps the release times
        assert archive.state == (12, [0, 4, 8], [0, 4, 8])
        archive.clock.advance(1)
        await archive.check(node)
        assert archive.state == (12, [8], [8])
        archive.clock.advance(HOUR_MS)
        await archive.check(node)
        assert archive.state == (12, [], [])
        requests: list[str] = []
        archive.store.before, archive.lookup = lambda operation, key: requests.append(operation), None
        await node.run_once()
        assert (requests, archive.errors) == ([], "")

    run(tmp_path, test)


@pytest.mark.parametrize("policy", ["delete", "compact,delete", "compact", None])
def test_patterns_apply_to_deleted_topics_that_were_not_only_compacted(tmp_path: Path, policy: str | None) -> None:
    async def test(archive: Archive) -> None:
        node, policies = archive.node(), archive.context.policies
        overrides = None if policy is None else {"cleanup.policy": policy}
        topic = KafkaTopicSettings(
            topic="orders", topic_id=archive.part.topic_id, partitions=1, replication_factor=1, overrides=overrides
        )
        policies.set_archived([topic])
        archive.configure(defaults=LIMITS, topics={"*": LIMITS, "ord*": {"retention.ms": "-1"}})
        await archive.check(node)
        assert archive.state == INTACT
        archive.configure(topics={"ord*": LIMITS})
        await archive.check(node)
        assert archive.state == (INTACT if policy in ("compact", None) else RELEASED)

    run(tmp_path, test)


def claim_bucket(archive: Archive) -> None:
    claim = OwnerClaim(
        epoch=1,
        incarnation=NEW,
        holder=ClaimHolder(directory_id="d", machine_id="m", inode=1),
        host="recovered",
        claimed_ms=1,
        topics=(TopicStart(topic="orders", topic_id=archive.part.topic_id, first_append={}),),
    )
    CLAIM.put(archive.store, KEYS.owner(1), claim)


def forget_cluster_id(archive: Archive) -> None:
    ARCHIVE.put(archive.store, KEYS.archive, replace(read_archive(archive.store, KEYS), kafka_cluster=None))


OBSTACLES: dict[str, tuple[Callable[[Archive], object], str]] = {
    "unreachable": (lambda a: setattr(a, "lookup", None), "no response"),
    "denied": (lambda a: setattr(a, "lookup", TopicLookup(CLUSTER_ID, {}, {"orders": "denied"})), "denied"),
    "elsewhere": (lambda a: setattr(a, "lookup", TopicLookup(CLUSTER_ID, {"orders": a.part.topic_id}, {})), ""),
    "other cluster": (lambda a: setattr(a, "lookup", TopicLookup("other", {"orders": None}, {})), "cluster other"),
    "unknown cluster": (forget_cluster_id, "records no cluster id"),
    "corrupt ids": (lambda a: a.store.keep(KEYS.topic_ids("orders"), b"{", None), "not JSON"),
    "excluded": (lambda a: setattr(a.pipeline.broker, "is_selected", lambda _: False), ""),
    "only defaults": (lambda a: a.configure(defaults=LIMITS, set_overrides=LIMITS, topics={"orders": {}}), ""),
    "imported": (lambda a: a.put_head(node=None), ""),
    "recovered": (claim_bucket, "own mode"),
    "clock": (lambda a: a.clock.step_wall(1000 * HOUR_MS), "clock has jumped"),
    "paused": (lambda a: setattr(a.context, "paused", Pause(since_ms=1, why="")), ""),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_nothing_is_changed_without_evidence_and_permission(tmp_path: Path, obstacle: str, is_released: bool) -> None:
    async def test(archive: Archive) -> None:
        node, (arrange, error) = archive.node(), OBSTACLES[obstacle]
        await archive.check(node, times=2 if is_released else 1)
        arrange(archive)
        archive.clock.advance(2 * DAY_MS)
        await archive.check(node, times=3)
        assert archive.state == (RELEASED if is_released else INTACT)
        assert error in archive.errors if error else not archive.errors

    run(tmp_path, test)


async def release(archive: Archive, *nodes: DeletedTopicRetention) -> None:
    """Release two segments for all *nodes*, keep the third, and let the delete delay pass."""
    await archive.check(*nodes, times=3)
    archive.configure(topics={"orders": LIMITS | {"retention.ms": "-1", "retention.bytes": "1"}})
    archive.clock.advance(HOUR_MS)


def test_removed_limit_cancels_deletes_until_another_limit_expires_them(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        await release(archive, node := archive.node())
        archive.configure()
        await archive.check(node)
        assert (archive.state, archive.head.kept_from) == (RELEASED, 0)
        archive.configure(topics={"orders": LIMITS})
        await archive.check(node)
        assert (archive.state[2], archive.head.kept_from) == ([0, 4, 8], None)
        archive.clock.advance(HOUR_MS)
        await archive.check(node)
        assert archive.state == (12, [], [])

    run(tmp_path, test)


def test_replaced_head_pages_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(archive: Archive) -> None:
        assert len(archive.head.pages) == 3
        await release(archive, node := archive.node())
        await archive.check(node)
        pages = list(archive.store.list(KEYS.pages_folder("orders", archive.part.topic_id, 0)))
        assert (archive.state, len(pages)) == (DELETED, 1)

    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 1)
    run(tmp_path, test)


def test_several_nodes_act_at_once(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        nodes = [archive.node(number) for number in range(3)]
        await release(archive, *nodes)
        await archive.check(*nodes)
        assert (archive.state, archive.errors) == (DELETED, "")

    run(tmp_path, test)


def test_another_node_completes_an_interrupted_delete(tmp_path: Path) -> None:
    def fail_after_manifests(operation: str, key: str) -> None:
        if operation == "delete" and key.endswith(".log"):
            raise RemoteUnavailable("the node died")

    async def test(archive: Archive) -> None:
        await release(archive, first := archive.node())
        archive.store.before = fail_after_manifests
        await archive.check(first)
        archive.store.before = lambda operation, key: None
        assert (archive.state, len(archive.keys)) == (RELEASED, 7)
        for base in (2, 10):  # uploads that were never committed
            archive.store.keep(f"{archive.keys[0].rpartition('/')[0]}/{base:020}-{NEW}.log", b"data", None)
        await archive.check(second := archive.node(2))
        assert len(archive.keys) == 9
        archive.clock.advance(DAY_MS)
        await archive.check(second)
        assert archive.state == (8, [8], [8, 10])

    run(tmp_path, test)


def test_refused_delete_is_reported_and_retried_a_day_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        return tuple(DeleteOutcome(key=key, refused="Object Lock") for key in keys)

    async def test(archive: Archive) -> None:
        await release(archive, node := archive.node())
        with monkeypatch.context() as patch:
            patch.setattr(archive.store, "delete", refuse)
            await archive.check(node)
        await archive.check(node)
        assert (archive.state, archive.errors) == (RELEASED, "2 segments: Object Lock")
        archive.clock.advance(DAY_MS)
        await archive.check(node)
        assert (archive.state, archive.errors) == (DELETED, "")

    run(tmp_path, test)


def test_lowering_the_log_start_during_the_delay_keeps_the_segments(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        await release(archive, node := archive.node())
        archive.put_head(log_start=0, updated_ms=1)
        archive.configure(topics={"orders": LIMITS | {"retention.ms": str(100 * DAY_MS)}})
        await archive.check(node)
        assert archive.state == INTACT

    run(tmp_path, test)


def test_pins_of_expired_offsets_are_not_uploaded_again(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        await release(archive, node := archive.node())
        await archive.check(node)
        assert archive.pipeline.pin_manager.pins.segments(archive.part).stable.spans[0] == (0, 4)
        await archive.pipeline.gap_filler.fill_now()
        await archive.pipeline.run_once()
        assert (archive.state, archive.pipeline.pin_manager.pins.parts) == (DELETED, ())

    run(tmp_path, test)


def test_gap_fill_below_the_first_archived_offset_is_not_taken_for_expired_data(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        filled, folder = archive.head, KEYS.partition_folder("orders", archive.part.topic_id, 0)

        def fill_after_the_head_was_read(operation: str, key: str) -> None:
            if (operation, key) == ("list", folder):
                HEAD.put(archive.store, KEYS.head("orders", archive.part.topic_id, 0), filled)

        archive.configure(topics={"orders": {"retention.ms": str(100 * DAY_MS), "tierd.delete.delay.ms": "0"}})
        archive.put_head(log_start=4, begun_at=4, entries=filled.entries[1:])
        await archive.check(node := archive.node(), times=1)
        archive.store.before = fill_after_the_head_was_read
        await node.run_once()
        assert archive.state == INTACT

    run(tmp_path, test)


def test_tail_that_is_uploaded_during_retention_expires_like_the_rest(tmp_path: Path) -> None:
    async def test(archive: Archive) -> None:
        archive.put_head(entries=archive.head.entries[:2], copied_to=8)  # the leader's last head write did not happen
        await release(archive, node := archive.node())
        await archive.pipeline.gap_filler.fill_now()
        await archive.check(node)
        assert (archive.state, len(archive.keys), archive.errors) == (DELETED, 6, "")
        archive.configure(topics={"orders": LIMITS})
        for _ in range(2):
            archive.clock.advance(100 * DAY_MS)
            await archive.check(node)
        assert (archive.state, archive.errors) == ((12, [], []), "")

    run(tmp_path, test)
