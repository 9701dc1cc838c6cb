"""Quota entities (users, client ids, pairs of both, and their defaults) and the precedence among them."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

USER: Final = "user"
CLIENT_ID: Final = "client-id"


class QuotaType(StrEnum):
    """The quota types. The values are Kafka's names, and are stored in the registry."""

    PRODUCED = "producer_byte_rate"
    FETCHED = "consumer_byte_rate"
    REQUESTS = "request_percentage"
    """Percentage of one thread's time."""
    MUTATIONS = "controller_mutation_rate"
    """Partitions created or deleted per second."""


_INTEGER_KEYS: Final = frozenset({QuotaType.PRODUCED, QuotaType.FETCHED})

Entity = tuple[tuple[str, str | None], ...]
"""(entity type, name) pairs sorted by type. A name of None is the default entity of that type."""
Limits = Mapping[Entity, Mapping[str, float]]


def encode_entity(entity: Entity) -> str:
    return json.dumps(dict(entity), sort_keys=True, ensure_ascii=False)


def decode_entity(text: str) -> Entity:
    return tuple(sorted(json.loads(text).items()))


def validate_entity(entity: Entity) -> str | None:
    """Return Kafka's error message if the entity is invalid, otherwise None."""
    types = [kind for kind, _ in entity]
    if not types:
        return "Invalid empty client quota entity"
    for kind, name in entity:
        if kind not in (USER, CLIENT_ID):
            return f"Unhandled client quota entity type: {kind}"
        if name == "":
            return f"Empty {kind} not supported"
        if types.count(kind) > 1:
            return f"Invalid client quota entity, duplicate entity entry {kind}"
    return None


def validate_value(key: str, value: float) -> str | None:
    if key not in list(QuotaType):
        return f"Invalid configuration key {key}"
    if not value > 0:
        return f"Quota {key} must be greater than 0"
    if value > 2**63 - 1:
        return f"Proposed value for {key} is too large for a LONG."
    if key in _INTEGER_KEYS and value % 1.0 > 1e-6:
        return f"{key} cannot be a fractional value."
    return None


@dataclass(frozen=True, slots=True)
class ClientQuota:
    """The quota that applies to a client. Clients with the same *scope* share it."""

    per_s: float
    scope: tuple[str | None, str | None]
    """The (user, client id) whose usage is measured together. None matches any."""


def resolve_quota(limits: Limits, key: QuotaType, user: str, client_id: str) -> ClientQuota | None:
    """Return the most specific quota that applies to the client, in Kafka's order of precedence."""
    both = user, client_id
    order: tuple[tuple[Entity, tuple[str | None, str | None]], ...] = (
        (((CLIENT_ID, client_id), (USER, user)), both),
        (((CLIENT_ID, None), (USER, user)), both),
        (((USER, user),), (user, None)),
        (((CLIENT_ID, client_id), (USER, None)), both),
        (((CLIENT_ID, None), (USER, None)), both),
        (((USER, None),), (user, None)),
        (((CLIENT_ID, client_id),), (None, client_id)),
        (((CLIENT_ID, None),), (None, client_id)),
    )
    for entity, scope in order:
        per_s = limits.get(entity, {}).get(key)
        if per_s is not None:
            return ClientQuota(per_s, scope)
    return None
