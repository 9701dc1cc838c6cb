"""Transaction state transitions: Kafka's tables, and a model check that no epoch ever has two owners."""

import itertools
from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tierd.base.ids import TopicPartition
from tierd.broker.transactions import state_machine
from tierd.broker.transactions.state_machine import (
    LAST_EPOCH,
    MAX_EPOCH,
    TV2,
    Producer,
    State,
    TransactionError,
    TransactionMetadata,
    is_valid_transition,
)
from tierd.broker.transactions.state_store import decode_transaction, encode_transaction
from tierd.protocol.codes import ErrorCode

T, TV1 = 1000, 0
A, B = TopicPartition("t", 0), TopicPartition("t", 1)


def transaction(state: State = State.EMPTY, epoch: int = 5, version: int = TV2, **more: object) -> TransactionMetadata:
    ongoing = state in (State.ONGOING, State.PREPARE_COMMIT, State.PREPARE_ABORT)
    values: dict[str, object] = {
        "producer_id": 7,
        "producer_epoch": epoch,
        "timeout_ms": 60_000,
        "state": state,
        "partitions": frozenset({A}) if ongoing else frozenset(),
        "changed_ms": T,
        "started_ms": None if state is State.EMPTY else T,
        "previous_producer_id": 7,
        "client_version": version,
    }
    return TransactionMetadata(**(values | more))  # type: ignore[arg-type]


def fresh() -> int:
    return 99


def end(
    old: TransactionMetadata | None, epoch: int, commit: bool, version: int = TV2, producer_id: int = 7
) -> TransactionMetadata:
    return state_machine.end(
        old, Producer(producer_id, epoch), commit=commit, version=version, fresh_id=fresh, now_ms=T + 9
    )


def code(old: TransactionMetadata | None, epoch: int, commit: bool, version: int = TV2) -> ErrorCode | str:
    """Return EndTxn's outcome: an error, `same` if nothing changes, `bump` if the epoch increases, else `end`."""
    try:
        value = end(old, epoch, commit, version)
    except TransactionError as error:
        return error.code
    if value is old:
        return "same"
    assert old is not None
    assert value.state is (State.PREPARE_COMMIT if commit else State.PREPARE_ABORT)
    return "bump" if value.producer_epoch == old.producer_epoch + 1 else "end"


PF, ITS, BUSY = ErrorCode.PRODUCER_FENCED, ErrorCode.INVALID_TXN_STATE, ErrorCode.CONCURRENT_TRANSACTIONS
S = State


@pytest.mark.parametrize(
    ("state", "commit", "retried", "current"),
    [
        (S.EMPTY, False, PF, "bump"),
        (S.EMPTY, True, PF, ITS),
        (S.ONGOING, False, PF, "bump"),
        (S.ONGOING, True, PF, "bump"),
        (S.PREPARE_ABORT, False, BUSY, PF),
        (S.PREPARE_ABORT, True, ITS, PF),
        (S.PREPARE_COMMIT, False, ITS, PF),
        (S.PREPARE_COMMIT, True, BUSY, PF),
        (S.COMPLETE_ABORT, False, "same", "bump"),
        (S.COMPLETE_ABORT, True, ITS, ITS),
        (S.COMPLETE_COMMIT, False, ITS, "bump"),
        (S.COMPLETE_COMMIT, True, "same", ITS),
    ],
)
def test_end_txn_transitions_in_version_2(
    state: State, commit: bool, retried: ErrorCode | str, current: ErrorCode | str
) -> None:
    """KIP-890: a retry carries the epoch from before the bump."""
    assert code(transaction(state), 4, commit) == retried
    assert code(transaction(state), 5, commit) == current
    assert code(transaction(state), 6, commit) == PF
    assert code(transaction(state), 3, commit) == PF


@pytest.mark.parametrize(
    ("state", "commit", "current"),
    [
        (S.EMPTY, False, ITS),
        (S.EMPTY, True, ITS),
        (S.ONGOING, False, "end"),
        (S.ONGOING, True, "end"),
        (S.PREPARE_ABORT, False, BUSY),
        (S.PREPARE_ABORT, True, ITS),
        (S.PREPARE_COMMIT, False, ITS),
        (S.PREPARE_COMMIT, True, BUSY),
        (S.COMPLETE_ABORT, False, "same"),
        (S.COMPLETE_ABORT, True, ITS),
        (S.COMPLETE_COMMIT, False, ITS),
        (S.COMPLETE_COMMIT, True, "same"),
    ],
)
def test_end_txn_transitions_for_older_clients(state: State, commit: bool, current: ErrorCode | str) -> None:
    """The epoch does not change, so a retry is identical to the original request."""
    assert code(transaction(state, version=TV1), 5, commit, TV1) == current
    assert code(transaction(state, version=TV1), 4, commit, TV1) == PF


def test_old_epoch_after_version_1_end_is_not_a_retry() -> None:
    """The producer with epoch 4 was fenced by the one with epoch 5, and must not be given 5."""
    assert code(transaction(S.COMPLETE_COMMIT, version=TV1), 4, True) == PF


def test_unknown_producer_id_is_rejected() -> None:
    mapping = ErrorCode.INVALID_PRODUCER_ID_MAPPING
    assert code(None, 0, True) == code(None, 0, True, TV1) == mapping
    with pytest.raises(TransactionError) as refused:
        end(transaction(S.ONGOING), 5, True, producer_id=8)
    assert refused.value.code is mapping
    with pytest.raises(TransactionError) as refused:
        state_machine.add(None, Producer(7, 5), [A], TV2, T)
    assert refused.value.code is mapping


def test_end_txn_switches_producer_id_when_epochs_are_exhausted() -> None:
    ongoing = transaction(S.ONGOING, LAST_EPOCH)
    prepared = end(ongoing, LAST_EPOCH, True)
    assert (prepared.producer_id, prepared.producer_epoch) == (7, MAX_EPOCH)  # Markers carry it.
    assert prepared.client_identity == (99, 0)
    assert code(prepared, LAST_EPOCH, True) == BUSY
    done = state_machine.complete(prepared, T)
    assert done.client_identity == (done.producer_id, done.producer_epoch) == (99, 0)
    assert done.next_producer_id is None
    assert end(done, LAST_EPOCH, True) is done
    assert code(done, LAST_EPOCH, False) == ITS
    again = state_machine.add(done, Producer(99, 0), [A], TV2, T)
    assert code(again, LAST_EPOCH, True) == ErrorCode.INVALID_PRODUCER_ID_MAPPING


def test_first_init_assigns_a_new_producer_id() -> None:
    result = state_machine.init(None, Producer(3, 3), 60_000, fresh, T)
    assert (result.client_identity, result.state, result.timeout_ms) == ((99, 0), S.EMPTY, 60_000)


@pytest.mark.parametrize("state", [S.EMPTY, S.COMPLETE_ABORT, S.COMPLETE_COMMIT])
def test_init_bumps_the_epoch(state: State) -> None:
    old = transaction(state, last_epoch=4)
    for given in (None, Producer(7, 5)):
        result = state_machine.init(old, given, 10, fresh, T + 1)
        assert (result.client_identity, result.state, result.timeout_ms, result.partitions) == (
            (7, 6),
            S.EMPTY,
            10,
            frozenset(),
        )
        assert is_valid_transition(old.state, result.state)
        # On a repeated request, only a resuming producer gets the same epoch again.
        if given is None:
            assert state_machine.init(result, None, 10, fresh, T).client_identity == (7, 7)
            with pytest.raises(TransactionError, match="epoch 5"):
                state_machine.init(result, Producer(7, 5), 10, fresh, T)
        else:
            assert state_machine.init(result, given, 10, fresh, T).client_identity == (7, 6)
    assert state_machine.init(old, Producer(7, 4), 10, fresh, T).client_identity == (7, 5)


@pytest.mark.parametrize("given", [Producer(7, 3), Producer(7, 6), Producer(8, 5), Producer(8, LAST_EPOCH)])
def test_init_fences_stale_producers(given: Producer) -> None:
    with pytest.raises(TransactionError) as refused:
        state_machine.init(transaction(last_epoch=4), given, 10, fresh, T)
    assert refused.value.code is PF


@pytest.mark.parametrize("given", [None, Producer(7, LAST_EPOCH)])
def test_init_switches_producer_id_when_epochs_are_exhausted(given: Producer | None) -> None:
    result = state_machine.init(transaction(epoch=LAST_EPOCH), given, 10, fresh, T)
    assert result.client_identity == (99, 0)
    retried = Producer(7, LAST_EPOCH)
    if given is None:
        with pytest.raises(TransactionError):
            state_machine.init(result, retried, 10, fresh, T)
    else:
        assert state_machine.init(result, retried, 10, fresh, T).client_identity == (99, 0)


@pytest.mark.parametrize("version", [TV1, TV2])
def test_init_aborts_the_open_transaction(version: int) -> None:
    ongoing = transaction(S.ONGOING, version=version)
    aborting = state_machine.init(ongoing, None, 10, fresh, T)
    assert (aborting.state, aborting.producer_epoch, aborting.partitions) == (S.PREPARE_ABORT, 6, frozenset({A}))
    for given in (None, Producer(7, 5), Producer(7, 6)):
        with pytest.raises(TransactionError) as refused:
            state_machine.init(aborting, given, 10, fresh, T)
        assert refused.value.code is BUSY
    done = state_machine.complete(aborting, T)
    with pytest.raises(TransactionError) as refused:
        state_machine.add(done, Producer(7, 5), [A], version, T)
    assert refused.value.code is PF
    assert code(done, 5, True, version) == (ITS if version == TV2 else PF)
    # The transaction's producer may resume until another one gets a newer epoch.
    assert state_machine.init(done, Producer(7, 5), 10, fresh, T).client_identity == (7, 6)
    newer = state_machine.init(done, None, 10, fresh, T)
    assert newer.client_identity == (7, 7)
    for epoch in (5, 6):
        with pytest.raises(TransactionError):
            state_machine.init(newer, Producer(7, epoch), 10, fresh, T)


@pytest.mark.parametrize("epoch", [LAST_EPOCH, MAX_EPOCH])
def test_fencing_does_not_exceed_the_maximum_epoch(epoch: int) -> None:
    done = state_machine.complete(state_machine.fence(transaction(S.ONGOING, epoch), T), T)
    assert (done.producer_id, done.producer_epoch) == (7, MAX_EPOCH)
    assert state_machine.init(done, None, 10, fresh, T).client_identity == (99, 0)


def test_add_starts_or_extends_a_transaction() -> None:
    owner = Producer(7, 5)
    begun = state_machine.add(transaction(), owner, [A], TV2, T + 1)
    assert (begun.state, begun.partitions, begun.started_ms) == (S.ONGOING, frozenset({A}), T + 1)
    assert state_machine.add(begun, owner, [A], TV2, T + 2) is begun
    more = state_machine.add(begun, owner, [A, B], TV2, T + 2)
    assert (more.partitions, more.started_ms, more.changed_ms) == (frozenset({A, B}), T + 1, T + 2)
    done = state_machine.complete(end(more, 5, True), T + 3)
    assert state_machine.add(done, Producer(7, 6), [B], TV2, T + 4).started_ms == T + 4
    for state in (S.PREPARE_ABORT, S.PREPARE_COMMIT):
        with pytest.raises(TransactionError) as refused:
            state_machine.add(transaction(state), owner, [A], TV2, T)
        assert refused.value.code is BUSY


def test_verify_returns_partitions_not_in_the_transaction() -> None:
    ongoing = transaction(S.ONGOING)
    assert state_machine.verify(ongoing, Producer(7, 5), [A, B]) == {B}
    assert state_machine.verify(transaction(), Producer(7, 5), [A]) == {A}
    for old, given, why in [
        (ongoing, Producer(7, 4), PF),
        (ongoing, Producer(8, 5), ErrorCode.INVALID_PRODUCER_ID_MAPPING),
        (transaction(S.PREPARE_COMMIT), Producer(7, 5), BUSY),
    ]:
        with pytest.raises(TransactionError) as refused:
            state_machine.verify(old, given, [A])
        assert refused.value.code is why


def test_timeout_and_expiration_boundaries() -> None:
    ongoing = transaction(S.ONGOING)
    assert not state_machine.is_timed_out(ongoing, T + 60_000)
    assert state_machine.is_timed_out(ongoing, T + 60_001)
    assert [state_machine.is_timed_out(ongoing, T - back_ms) for back_ms in (60_000, 60_001)] == [False, True]
    assert state_machine.is_timed_out(transaction(S.ONGOING, started_ms=None), T + 60_001)
    assert not state_machine.is_timed_out(transaction(S.PREPARE_ABORT), T + 99_999)
    assert not state_machine.is_expired(ongoing, T + 10**9, 100)
    assert not state_machine.is_expired(transaction(S.PREPARE_COMMIT), T + 10**9, 100)
    for state in (S.EMPTY, S.COMPLETE_ABORT, S.COMPLETE_COMMIT):
        assert not state_machine.is_expired(transaction(state), T + 99, 100)
        assert state_machine.is_expired(transaction(state), T + 100, 100)


def test_producer_fenced_at_the_maximum_epoch_gets_a_new_id() -> None:
    fenced = state_machine.complete(state_machine.fence(transaction(S.ONGOING, LAST_EPOCH), T), T)
    assert fenced.producer_epoch == MAX_EPOCH
    assert code(fenced, LAST_EPOCH, False) == PF
    result = state_machine.init(fenced, Producer(7, LAST_EPOCH), 10, fresh, T)
    assert result.client_identity[1] == 0
    assert result.client_identity[0] != 7
    assert (
        state_machine.init(result, Producer(7, LAST_EPOCH), 10, fresh, T).client_identity == result.client_identity
    ), "a retry of the same request"


class Sequences(RuleBasedStateMachine):
    """Several clients share a transactional id near epoch exhaustion, with lost responses, timeouts and restarts."""

    def __init__(self) -> None:
        super().__init__()
        ids = itertools.count(100)
        self.fresh = lambda: next(ids)
        self.value: TransactionMetadata | None = None
        self.now_ms = T
        self.owner: dict[tuple[int, int], int] = {}
        """The client that received each (producer id, epoch)."""
        self.has: dict[int, tuple[int, int]] = {}

    @rule(epoch=st.sampled_from([0, LAST_EPOCH - 3, LAST_EPOCH - 1, LAST_EPOCH]))
    @precondition(lambda self: self.value is None)
    def begin(self, epoch: int) -> None:
        first = state_machine.init(None, None, 60_000, self.fresh, self.now_ms)
        self.value = replace(first, producer_epoch=epoch)
        self.give(0, self.value.client_identity)

    def take(self, value: TransactionMetadata) -> None:
        assert self.value is not None
        old, self.value = self.value, value
        if value is old:
            return
        assert is_valid_transition(old.state, value.state)
        assert value.producer_id != old.producer_id or value.producer_epoch >= old.producer_epoch
        if old.is_prepared:
            assert value.is_complete, "a prepared transaction must complete first"
            assert value.is_commit is old.is_commit

    def give(self, client: int, identity: tuple[int, int]) -> None:
        assert self.owner.setdefault(identity, client) == client, f"{identity} has two owners"
        assert identity[1] <= LAST_EPOCH
        self.has[client] = identity

    @rule(client=st.integers(0, 2), new=st.booleans(), lost=st.booleans())
    @precondition(lambda self: self.value is not None)
    def init(self, client: int, new: bool, lost: bool) -> None:
        given = None if new or client not in self.has else Producer(*self.has[client])
        try:
            value = state_machine.init(self.value, given, 60_000, self.fresh, self.now_ms)
        except TransactionError:
            return
        self.take(value)
        if not value.is_prepared and not lost:
            self.give(client, value.client_identity)
        elif not value.is_prepared:
            assert self.owner.get(value.client_identity, client) == client

    @rule(client=st.integers(0, 2), partition=st.sampled_from([A, B]), version=st.sampled_from([TV1, TV2]))
    @precondition(lambda self: self.value is not None)
    def add(self, client: int, partition: TopicPartition, version: int) -> None:
        if client in self.has:
            try:
                self.take(state_machine.add(self.value, Producer(*self.has[client]), [partition], version, self.now_ms))
            except TransactionError:
                return
            assert self.value is not None
            assert self.value.client_identity == self.has[client]

    @rule(client=st.integers(0, 2), commit=st.booleans(), lost=st.booleans(), version=st.sampled_from([TV1, TV2]))
    @precondition(lambda self: self.value is not None)
    def end(self, client: int, commit: bool, lost: bool, version: int) -> None:
        if client not in self.has:
            return
        given = Producer(*self.has[client])
        try:
            value = state_machine.end(
                self.value, given, commit=commit, version=version, fresh_id=self.fresh, now_ms=self.now_ms
            )
        except TransactionError:
            return
        self.take(value)
        assert value.is_commit is commit
        if not lost:
            self.give(client, value.client_identity if version == TV2 else (given.id, given.epoch))

    @rule()
    @precondition(lambda self: self.value is not None and self.value.is_prepared)
    def complete(self) -> None:
        assert self.value is not None
        self.take(state_machine.complete(self.value, self.now_ms))

    @rule()
    @precondition(lambda self: self.value is not None and self.value.state is S.ONGOING)
    def time_out(self) -> None:
        assert self.value is not None
        self.take(state_machine.fence(self.value, self.now_ms))

    @rule()
    @precondition(lambda self: self.value is not None)
    def restart(self) -> None:
        assert self.value is not None
        self.value = decode_transaction(encode_transaction(self.value), "")

    @rule(by_ms=st.integers(0, 1000))
    def later(self, by_ms: int) -> None:
        self.now_ms += by_ms

    @invariant()
    def state_round_trips(self) -> None:
        if self.value is not None:
            stored = decode_transaction(encode_transaction(self.value), "")
            assert stored == replace(self.value, last_epoch=None)
            assert 0 <= self.value.producer_epoch <= MAX_EPOCH


Sequences.TestCase.settings = settings(max_examples=200, stateful_step_count=40, deadline=None)
TestSequences = Sequences.TestCase
