"""Backup of committed offsets to the bucket, and their restore."""

from dataclasses import dataclass, field

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.broker.groups.offset_backup import OffsetBackup, RestoreCounts, restore
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, parse_groups
from tierd.remote.format.views import Claim, ClaimState

from .harness import CoordinatorHarness, commit, error_of_commit, fetched, run


@dataclass
class Tier:
    """A fake tierer that records the uploaded files."""

    claim: Claim = field(default_factory=lambda: Claim(state=ClaimState.HELD, epoch=1))
    kept: list[bytes] = field(default_factory=list)
    unavailable: bool = False

    async def save_groups(self, raw: bytes) -> None:
        if self.unavailable:
            raise RemoteUnavailable("unavailable")
        self.kept.append(raw)


def offsets(raw: bytes) -> dict[str, list[tuple[str, int, int]]]:
    return {
        group.group: [(saved.topic, saved.partition, saved.offset) for saved in group.offsets]
        for group in parse_groups(raw, "x").groups
    }


def test_backup_is_uploaded_after_changes_while_claim_is_held() -> None:
    async def scenario() -> None:
        harness, tier = CoordinatorHarness(), Tier()
        export = OffsetBackup(harness.coordinator, harness.log, tier, 60_000)
        await export.step()
        assert tier.kept == [], "no offsets yet"
        await error_of_commit(harness, commit(9, 5))
        tier.claim = Claim(state=ClaimState.PENDING, epoch=1)
        await export.step()
        tier.claim, tier.unavailable = Claim(state=ClaimState.HELD, epoch=1), True
        await export.step()
        assert tier.kept == []
        tier.unavailable = False
        await export.step()
        await export.step()
        assert [offsets(raw) for raw in tier.kept] == [{"g": [("t1", 0, 5)]}]
        await error_of_commit(harness, commit(9, 6, topic="t2"))
        await export.step()
        assert offsets(tier.kept[-1]) == {"g": [("t1", 0, 5), ("t2", 0, 6)]}

    run(scenario())


def test_backup_includes_groups_not_loaded_since_startup() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        await error_of_commit(harness, commit(9, 5))
        again, tier = harness.restart(), Tier()
        await OffsetBackup(again.coordinator, again.log, tier, 60_000).step()
        assert offsets(tier.kept[0]) == {"g": [("t1", 0, 5)]}

    run(scenario())


def test_restore_clamps_offsets_to_log_end_and_is_idempotent() -> None:
    t1 = Uuid(b"1" * 16)
    rows = (
        GroupOffset("t1", t1, 0, 70, 3, "m", 1),
        GroupOffset("t1", None, 1, 20, None, "", 1),
        GroupOffset("t1", Uuid(b"0" * 16), 2, 1, 3, "", 1),
        *(GroupOffset("many", None, number, 1, 3, "", 1) for number in range(1000)),
    )
    file = GroupFile(1, (GroupOffsets("g", rows), GroupOffsets("gone", (GroupOffset("t9", None, 0, 1, 0, "", 1),))))

    def end_of(saved: GroupOffset) -> int | None:
        return 50 if saved.topic in ("t1", "many") and saved.topic_id in (None, t1) else None

    async def scenario() -> None:
        harness = CoordinatorHarness()
        for _ in range(2):
            done = await restore(file, harness.coordinator, end_of)
            assert done == RestoreCounts(groups=1, offsets=1002, clamped=1, dropped=2)
        again = harness.restart()
        got = await fetched(again)
        assert [got["t1", 0].committed_offset, got["t1", 1].committed_offset] == [50, 20]
        commits = (await again.coordinator.shard("g")).commits["g"]
        assert min(commit.commit_ms for commit in commits.values()) > file.taken_ms, "their retention starts again"
        assert "gone" not in (await again.coordinator.shard("gone")).group_ids()

    run(scenario())
