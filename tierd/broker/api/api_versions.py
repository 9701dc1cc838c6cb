"""The ApiVersions response: supported API versions and features."""

from typing import Final

from tierd.wire.api_versions import API
from tierd.wire.errors import ErrorCode

TRANSACTION_VERSION: Final = 2
"""KIP-890: every commit or abort bumps the producer epoch, and Produce adds partitions to the transaction. Clients use
it only if it is finalized; older clients keep using the previous protocol."""
GROUP_VERSION: Final = 1
"""KIP-848: the consumer group protocol."""
FEATURES: Final = {"group.version": GROUP_VERSION, "transaction.version": TRANSACTION_VERSION}
_FEATURES_EPOCH: Final = 2
"""Increase this whenever the features change: clients use the highest epoch."""
_ZERO_MINIMUM_FROM: Final = 4
"""Clients of older ApiVersions versions reject a feature with minimum version 0, so Kafka omits it for them."""


def api_versions(version: int, error: ErrorCode = ErrorCode.NONE) -> dict[str, object]:
    """Return the fields of the ApiVersions response: the supported API versions and features.

    Only the features in `FEATURES` are advertised; for everything else, clients rely on the API versions.
    """
    supported = [{"name": name, "min_version": 0, "max_version": level} for name, level in FEATURES.items()]
    return {
        "error_code": error,
        "api_keys": [
            {"api_key": int(key), "min_version": versions.first, "max_version": versions.last}
            for key, versions in API.items()
        ],
        "supported_features": supported if version >= _ZERO_MINIMUM_FROM else [],
        "finalized_features_epoch": _FEATURES_EPOCH,
        "finalized_features": [
            {"name": name, "max_version_level": level, "min_version_level": level} for name, level in FEATURES.items()
        ],
    }
