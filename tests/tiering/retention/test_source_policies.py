"""A mirror deletes under a general limit only what the source's current cleanup policy permits."""

import asyncio
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.fakes.metadata_client import Cluster
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity
from tierd.base.ids import Uuid
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.serving import explain
from tierd.config.topic_precedence import TopicDefaults
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.interface.options import MirrorOptions
from tierd.tiering.snapshots.metadata_client import Unreadable

NAME = "codec-none"


class Mirror(TiererHarness):
    """All closed segments exceed a general size limit. None is uploaded yet, and the policy is `delete`."""

    def __init__(self, root, monkeypatch):
        clock, self.source = FakeClock(), Cluster(overrides={"cleanup.policy": "delete"})
        monkeypatch.setattr("tierd.tiering.engine.mirror_tierer.MetadataClient", lambda *_, **__: self.source)
        super().__init__(root, MemoryStore(clock), clock, mirror=MirrorOptions(include=("*",), exclude=(), client={}))
        self.view = self.adopt(f"{NAME}-0", replace(SETTINGS, retention_bytes=0))
        self.source.topics = {NAME: self.view.id.topic_id}
        self.policies, self.archiver = self.tierer.context.policies, self.tierer.kafka_metadata
        self.tierer.context.paused = "held until the test has changed the source"

    async def apply_retention(self):
        """Return the log start offset and the number of uploaded segments."""
        self.tierer.context.paused = None
        assert (await self.copy()).outcome is CommandOutcome.DONE
        await self.tierer.retention.tick()
        return self.local.views[self.view.id].log_start, len(self.catalog.views(self.view.id))


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def run(work):
        mirror = Mirror(tmp_path, monkeypatch)
        try:
            await mirror.policies.refresh()
            await mirror.open(run_identity())
            await work(mirror)
        finally:
            await mirror.close()

    return lambda work: asyncio.run(run(work))


def test_segments_expire_if_the_source_deletes(run):
    async def work(mirror):
        await mirror.policies.refresh()
        assert (await mirror.apply_retention())[0] == mirror.view.active_base

    run(work)


CHANGES = {
    "compacted": lambda source: source.overrides.update({"cleanup.policy": "compact"}),
    "denied": lambda source: source.unreadable.update(configs=Unreadable.DENIED),
    "unreachable": lambda source: source.unreadable.update({"configs": Unreadable.FAILED, NAME: Unreadable.FAILED}),
    "deleted": lambda source: source.topics.clear(),
    "re-created": lambda source: source.topics.update({NAME: Uuid(b"n" * 16)}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_cached_policy_deletes_nothing(run, change):
    async def work(mirror):
        await mirror.policies.refresh()
        assert mirror.policies.get_last_known(mirror.view.id.topic_id) is SourcePolicy.DELETE
        CHANGES[change](mirror.source)
        assert await mirror.apply_retention() == (0, len(mirror.view.closed))

    run(work)


@pytest.mark.parametrize(("policy", "kept_from"), [("delete", None), ("compact", 0)])
def test_pending_deletes_wait_for_an_unknown_policy(run, policy, kept_from):
    async def work(mirror):
        mirror.local.set(mirror.view.id, settings=SETTINGS)
        await mirror.apply_retention()
        mirror.local.set(mirror.view.id, settings=mirror.view.settings)
        await mirror.policies.refresh()
        await mirror.tierer.retention.tick()
        mirror.clock.advance(SETTINGS.tierd_delete_delay_ms)
        CHANGES["denied"](mirror.source)
        await mirror.policies.confirm(mirror.view)
        await mirror.tierer.delete_expired()
        assert mirror.objects()
        mirror.source.unreadable.clear()
        mirror.source.overrides["cleanup.policy"] = policy
        await mirror.policies.confirm(mirror.view)
        await mirror.tierer.delete_expired()
        assert mirror.catalog.expiries.find_kept_from(mirror.view.id) == kept_from
        assert bool(mirror.objects()) is (kept_from is not None)

    run(work)


def test_unrecorded_move_of_the_log_start_can_be_taken_back(run):
    """A mirror has no DeleteRecords, so only a limit can have moved it, even if that limit has been raised since."""

    async def work(mirror):
        mirror.local.set(mirror.view.id, settings=SETTINGS)
        await mirror.apply_retention()
        mirror.local.set(mirror.view.id, log_start=mirror.view.active_base)
        await mirror.tierer.retention.tick()
        mirror.clock.advance(SETTINGS.tierd_delete_delay_ms)
        await mirror.tierer.delete_expired()
        assert mirror.catalog.expiries.find_kept_from(mirror.view.id) == 0
        assert mirror.objects()

    run(work)


def test_unknown_policy_is_noted_only_while_it_lasts(run):
    async def work(mirror):
        CHANGES["denied"](mirror.source)
        await mirror.policies.refresh()
        assert await mirror.apply_retention() == (0, len(mirror.view.closed))
        assert mirror.policies.notes() == []
        mirror.clock.advance(2 * mirror.options.retention_interval_ms)
        assert any(f"topic {NAME}, whose cleanup policy in Kafka is unknown" in note for note in mirror.tierer.notes())
        mirror.source.unreadable.clear()
        await mirror.policies.refresh()
        assert mirror.policies.notes() == []
        assert (await mirror.apply_retention())[0] == mirror.view.active_base

    run(work)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("delete", (5, 7)), ("compact, delete", (5, 7)), ("compact", (5, None)), ("", (5, None)), (None, (5, None))],
)
def test_only_the_own_table_applies_without_delete(text, expected):
    tables = {"t": {"retention.ms": "5"}, "t*": {"retention.bytes": "7"}}
    defaults = TopicDefaults(tiering=True, mirrored=True, topics=tables)
    settings = defaults.apply_source_policy("t", defaults.resolve("t"), SourcePolicy.parse(text))
    assert (settings.retention_ms, settings.retention_bytes) == expected
    assert settings.local_retention_bytes == 7


@pytest.mark.parametrize(("limit", "is_shown"), [("retention.ms=30d", True), ("topics.t.retention.ms=30d", False)])
def test_summary_mentions_the_exemption_from_a_general_limit(tmp_path, limit, is_shown):
    sets = ("mode=mirror", "mirror.bootstrap=127.0.0.1:1", limit)
    settings = load(CommandLineOptions(data=(tmp_path,), remote="file:/bucket", sets=sets))
    assert any("is only compact" in line for line in explain(settings)) is is_shown
