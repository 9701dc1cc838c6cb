"""Translates the transaction coordinator's error codes for each API version, as Kafka does.

Older clients do not know some codes, misinterpret them, or give up when they should retry.
"""

from collections.abc import Mapping
from typing import Final

from tierd.wire.api_versions import ApiKey
from tierd.wire.errors import ErrorCode

_ALL: Final = 1 << 15
"""A version limit that includes every version."""
_Rule = tuple[ErrorCode, int, ErrorCode]
"""(original code, version below which the rule applies, replacement). The first matching rule is used."""


def _fenced(below: int) -> _Rule:
    return ErrorCode.PRODUCER_FENCED, below, ErrorCode.INVALID_PRODUCER_EPOCH


_RULES: Final[Mapping[ApiKey, tuple[_Rule, ...]]] = {
    ApiKey.INIT_PRODUCER_ID: (_fenced(4),),
    ApiKey.ADD_PARTITIONS_TO_TXN: (_fenced(2),),
    ApiKey.ADD_OFFSETS_TO_TXN: (_fenced(2),),
    ApiKey.END_TXN: (_fenced(2),),
    ApiKey.PRODUCE: (
        _fenced(_ALL),
        (ErrorCode.TRANSACTION_ABORTABLE, 11, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 12, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.COORDINATOR_NOT_AVAILABLE, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
        (ErrorCode.NOT_COORDINATOR, _ALL, ErrorCode.NOT_ENOUGH_REPLICAS),
    ),
    ApiKey.TXN_OFFSET_COMMIT: (
        _fenced(_ALL),
        (ErrorCode.TRANSACTION_ABORTABLE, 4, ErrorCode.INVALID_TXN_STATE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 2, ErrorCode.COORDINATOR_NOT_AVAILABLE),
        (ErrorCode.CONCURRENT_TRANSACTIONS, 5, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, 2, ErrorCode.COORDINATOR_NOT_AVAILABLE),
    ),
}


def translate_error(code: ErrorCode, api: ApiKey, version: int) -> ErrorCode:
    """Return the code that a client of this API version receives for *code*."""
    rules = _RULES.get(api, ())
    return next((replacement for original, below, replacement in rules if code is original and version < below), code)
