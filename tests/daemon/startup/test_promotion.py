"""Which directories and prefixes a mirror and a promotion accept, and which settings a promoted topic gets."""

import asyncio
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, run_identity
from tierd.base.errors import StartRefused
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.topic_precedence import TopicDefaults
from tierd.daemon import registry_state
from tierd.daemon.startup.promotion import Promotion, warn_of_outdated_topics
from tierd.mirror.saved_state import SavedState
from tierd.remote.format.claims import Archive, OwnerClaim, create_archive
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.tiering.interface.options import Role
from tierd.tiering.startup.owner_check import bind_source_cluster, check_mode

STATE, ID = Path("/state"), Uuid(b"t" * 16)


def test_directory_through_a_promotion(tmp_path):
    def refusal(mode):
        with pytest.raises(StartRefused) as caught:
            registry_state.require_mode(registry, mode, STATE)
        return str(caught.value)

    with closing(Registry.open(tmp_path / "registry.sqlite")) as registry:
        with pytest.raises(StartRefused, match="--recover --promote"):
            registry_state.needs_promotion(registry, STATE, recover=False)
        registry_state.check_mode(registry, "mirror", STATE)
        assert "--promote" in refusal("own")
        registry_state.begin_promotion(registry)
        assert all("unfinished" in refusal(mode) for mode in ("own", "mirror"))
        assert registry_state.needs_promotion(registry, STATE, recover=False)
        registry_state.complete_promotion(registry)
        assert not registry_state.needs_promotion(registry, STATE, recover=False)
        assert "it was promoted" in refusal("mirror")


@pytest.fixture
def bucket():
    return SimpleNamespace(url="memory:", store=MemoryStore(FakeClock()), keys=KEYS)


@pytest.mark.parametrize(
    ("run", "claims", "refusal"),
    [
        ("mirror", [], "no mirror wrote"),
        ("mirror", ["mirror"], None),
        ("mirror", ["mirror", "own"], "in own mode"),
        ("own", ["mirror"], "claimed by a mirror"),
        ("own", ["mirror", "own"], None),
        ("promote", [], "no mirror has claimed"),
        ("promote", ["mirror", "own"], None),
        ("promote", ["mirror", "foreign"], "nothing to promote"),
    ],
)
def test_prefix_of_a_kafka_cluster(bucket, run, claims, refusal):
    def claim(kind):
        holder = run_identity("other" if kind == "foreign" else "d").holder
        return OwnerClaim(epoch=0, incarnation=ID, holder=holder, host="h", claimed_ms=0, mirror=kind == "mirror")

    role = {"own": Role.BROKER, "mirror": Role.MIRROR, "promote": Role.PROMOTION}[run]
    request = SimpleNamespace(role=role, identity=run_identity())
    with nullcontext() if refusal is None else pytest.raises(StartRefused, match=refusal):
        check_mode(bucket, Archive(archive_id=ID, created_ms=0, kafka_cluster="a"), list(map(claim, claims)), request)


def test_first_cluster_stays_bound(bucket):
    create_archive(bucket.store, KEYS, Archive(archive_id=ID, created_ms=0))
    for _ in range(2):
        bind_source_cluster(bucket, "a")
    with pytest.raises(StartRefused, match="belongs to Kafka cluster a, but the source is cluster b"):
        bind_source_cluster(bucket, "b")


@pytest.mark.parametrize(
    ("name", "apply_retention", "retention_ms"), [("t", False, 5000), ("t", True, 1000), ("_schemas", False, None)]
)
def test_retention_stays_the_mirrors(name, apply_retention, retention_ms):
    defaults = TopicDefaults(tiering=True, defaults={"retention.ms": "5000"})
    overrides = {"retention.ms": "1000", "cleanup.policy": "compact,delete"}
    source = KafkaTopicSettings(topic=name, topic_id=ID, partitions=1, replication_factor=3, overrides=overrides)
    row = TopicRow(id=ID, name=name, partitions=1, created_ms=0)
    settings = defaults.resolve(name, Promotion(None, apply_retention)._plan_row(row, source, defaults).config)
    assert (settings.retention_ms, settings.compacted) == (retention_ms, True)


def test_topics_that_differ_from_the_source_are_named(tmp_path, caplog):
    ids = {name: Uuid(name[0].encode() * 16) for name in ("same", "truncated", "deleted")}
    with closing(Registry.open(tmp_path / "registry.sqlite")) as registry:
        for name, topic_id in ids.items():
            registry.add(TopicRow(id=topic_id, name=name, partitions=2, created_ms=0))
        state = SavedState(registry)
        state.stopped[str(PartitionId(ids["truncated"], 1))] = "the source has truncated offsets 5 to 9"
        state.retired.add(ids["deleted"])
        asyncio.run(state.save())
        warn_of_outdated_topics(registry)
    assert sorted(record.topic for record in caplog.records) == ["deleted", "truncated"]
