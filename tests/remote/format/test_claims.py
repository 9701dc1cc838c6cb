"""Claims: one run per epoch, and detection of fencing."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost, EpochTaken
from tierd.remote.format import claims
from tierd.remote.format.claims import CLAIM, ClaimHolder, OwnerClaim, TopicStart
from tierd.remote.object_keys import Keys

KEYS = Keys("tier/")
ME = ClaimHolder(directory_id="dir", machine_id="machine", inode=7)
TOPIC_ID = Uuid(bytes(range(16)))


def claim(epoch: int, run: int = 1, holder: ClaimHolder = ME) -> OwnerClaim:
    start = TopicStart(topic="t", topic_id=TOPIC_ID, first_append={0: 120, 2: 5})
    return OwnerClaim(
        epoch=epoch, incarnation=Uuid(bytes([run]) * 16), holder=holder, host="h", claimed_ms=9, topics=(start,)
    )


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore(FakeClock())


def test_unclaimed_bucket_starts_at_epoch_zero(store: MemoryStore) -> None:
    assert claims.read_newest_claim(store, KEYS) is None
    assert claims.next_epoch(claims.list_claimed_epochs(store, KEYS), None, []) == 0


@pytest.mark.parametrize(
    ("claimed", "own", "local", "next_"), [([3], 5, [4], 6), ([9], None, [2], 10), ([], 1, [8], 9)]
)
def test_next_epoch_is_above_all_known_epochs(claimed: list[int], own: int, local: list[int], next_: int) -> None:
    assert claims.next_epoch(claimed, own, local) == next_


def test_claim_is_idempotent_and_excludes_other_runs(store: MemoryStore) -> None:
    claims.put_claim(store, KEYS, claim(4))
    claims.put_claim(store, KEYS, claim(4))
    with pytest.raises(EpochTaken, match="host h, directory dir"):
        claims.put_claim(store, KEYS, claim(4, run=2))
    assert claims.read_newest_claim(store, KEYS) == claim(4)


def test_claim_can_be_repeated_after_a_lost_response(store: MemoryStore) -> None:
    def lose(operation: str, key: str) -> None:
        store.after = lambda *_: None
        raise RemoteUnavailable("no answer")

    store.after = lose
    with pytest.raises(RemoteUnavailable):
        claims.put_claim(store, KEYS, claim(4))
    claims.put_claim(store, KEYS, claim(4))


def test_only_a_later_claim_fences_a_run(store: MemoryStore) -> None:
    for epoch in (2, 4, 11):
        claims.put_claim(store, KEYS, claim(epoch, run=epoch))
    claims.check_not_fenced(store, KEYS, 11)
    assert claims.list_claimed_epochs(store, KEYS, after=2) == [4, 11]
    with pytest.raises(ClaimLost, match="epoch 11"):
        claims.check_not_fenced(store, KEYS, 4)


def test_foreign_objects_in_the_owner_folder_are_ignored(store: MemoryStore) -> None:
    claims.put_claim(store, KEYS, claim(4))
    store.keep(KEYS.owner_folder + "zzz.json", b"?", None)
    assert claims.list_claimed_epochs(store, KEYS) == [4]
    claims.check_not_fenced(store, KEYS, 4)


@pytest.mark.parametrize("changed", [{"directory_id": "x"}, {"machine_id": "x"}, {"inode": 8}])
def test_copied_or_moved_data_directory_is_a_foreign_holder(changed: dict[str, str | int]) -> None:
    assert not claims.is_foreign(claim(4), ME)
    assert claims.is_foreign(claim(4), replace(ME, **changed))  # type: ignore[arg-type]


def test_first_append_defaults_to_zero_for_listed_topics() -> None:
    starts = claim(4)
    assert starts.first_append(PartitionId(TOPIC_ID, 0)) == 120
    assert starts.first_append(PartitionId(TOPIC_ID, 1)) == 0
    assert starts.first_append(PartitionId(Uuid(bytes(16)), 0)) is None


@given(st.integers(0, 2**31 - 1), st.dictionaries(st.integers(0, 2**31 - 1), st.integers(0, 2**62)))
def test_round_trip(epoch: int, first: dict[int, int]) -> None:
    start = TopicStart(topic="t", topic_id=TOPIC_ID, first_append=first)
    whole = replace(claim(epoch), topics=(start,))
    assert CLAIM.parse(CLAIM.encode(whole), "x") == whole
