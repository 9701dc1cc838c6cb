"""Handlers for DescribeTransactions and ListTransactions."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from tierd.broker.groups.ports import Fields
from tierd.broker.pattern import InvalidPattern, Pattern
from tierd.broker.transactions.coordinator import TransactionCoordinator
from tierd.broker.transactions.machine import TransactionError
from tierd.broker.transactions.model import State, TransactionMetadata
from tierd.broker.turns import iter_yielding
from tierd.wire.errors import ErrorCode
from tierd.wire.header import RequestHeader

_STATE_NAMES: Final = {
    State.EMPTY: "Empty",
    State.ONGOING: "Ongoing",
    State.PREPARE_COMMIT: "PrepareCommit",
    State.PREPARE_ABORT: "PrepareAbort",
    State.COMPLETE_COMMIT: "CompleteCommit",
    State.COMPLETE_ABORT: "CompleteAbort",
}
_KNOWN_STATES: Final = frozenset({*_STATE_NAMES.values(), "PrepareEpochFence", "Dead"})
"""Valid state filters. Kafka has two more states, which are never reported."""
_YIELD_EVERY: Final = 32
"""Transactional ids processed before yielding to the event loop."""


class TransactionAdminHandlers:
    """Handlers for DescribeTransactions and ListTransactions."""

    def __init__(self, transactions: TransactionCoordinator) -> None:
        self._transactions = transactions

    async def describe(self, header: RequestHeader, request: Any) -> Fields:
        names = iter_yielding(dict.fromkeys(request.transactional_ids), _YIELD_EVERY)
        return {"transaction_states": [await self._describe_one(name) async for name in names]}

    async def _describe_one(self, transactional_id: str) -> Fields:
        try:
            txn = await self._transactions.describe(transactional_id) if transactional_id else None
            error = ErrorCode.TRANSACTIONAL_ID_NOT_FOUND if transactional_id else ErrorCode.INVALID_REQUEST
        except TransactionError as failure:
            txn, error = None, failure.code
        if txn is None:
            return {"transactional_id": transactional_id, "error_code": error}
        topics: defaultdict[str, list[int]] = defaultdict(list)
        for tp in sorted(txn.partitions):
            topics[tp.topic].append(tp.partition)
        return {
            "transactional_id": transactional_id,
            "error_code": ErrorCode.NONE,
            "transaction_state": _STATE_NAMES[txn.state],
            "transaction_timeout": txn.timeout_ms,
            "transaction_start_time": _start_time_ms(txn),
            "producer_id": txn.producer_id,
            "producer_epoch": txn.producer_epoch,
            "topics": [{"topic": name, "partitions": numbers} for name, numbers in topics.items()],
        }

    async def list(self, header: RequestHeader, request: Any) -> Fields:
        regex = getattr(request, "transactional_id_pattern", None)
        try:
            pattern = Pattern(regex) if regex else None
            transactions = await self._transactions.list_all()
        except InvalidPattern:
            return {"error_code": ErrorCode.INVALID_REGULAR_EXPRESSION}
        except TransactionError as error:
            return {"error_code": error.code}
        matches = self._filtered(request, transactions)
        if pattern is not None:
            matches = await _matching(pattern, matches)
        return {
            "error_code": ErrorCode.NONE,
            "unknown_state_filters": sorted(frozenset(request.state_filters) - _KNOWN_STATES),
            "transaction_states": [
                {"transactional_id": name, "producer_id": txn.producer_id, "transaction_state": _STATE_NAMES[txn.state]}
                for name, txn in matches.items()
            ],
        }

    def _filtered(
        self, request: Any, transactions: Mapping[str, TransactionMetadata]
    ) -> Mapping[str, TransactionMetadata]:
        states, ids = frozenset(request.state_filters), frozenset(request.producer_id_filters)
        longer_than_ms = getattr(request, "duration_filter", -1)
        now_ms = self._transactions.wall_ms()

        def is_selected(txn: TransactionMetadata) -> bool:
            # An id without a start time passes every duration filter, as in Kafka.
            long_enough = longer_than_ms < 0 or now_ms - _start_time_ms(txn) > longer_than_ms
            right_state = not states or _STATE_NAMES[txn.state] in states
            return long_enough and right_state and (not ids or txn.producer_id in ids)

        return {name: txn for name, txn in transactions.items() if is_selected(txn)}


async def _matching(
    pattern: Pattern, transactions: Mapping[str, TransactionMetadata]
) -> Mapping[str, TransactionMetadata]:
    return {name: txn async for name, txn in iter_yielding(transactions.items(), _YIELD_EVERY) if pattern.matches(name)}


def _start_time_ms(txn: TransactionMetadata) -> int:
    return -1 if txn.started_ms is None else txn.started_ms
