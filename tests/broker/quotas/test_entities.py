"""Quota entities: validation, precedence and sharing."""

import pytest

from tierd.broker.quotas.manager import (
    ClientQuota,
    Entity,
    QuotaType,
    decode_entity,
    encode_entity,
    resolve_quota,
    validate_entity,
    validate_value,
)

PAIR: Entity = (("client-id", "app"), ("user", "alice"))
ORDER: list[tuple[Entity, tuple[str | None, str | None]]] = [
    (PAIR, ("alice", "app")),
    ((("client-id", None), ("user", "alice")), ("alice", "app")),
    ((("user", "alice"),), ("alice", None)),
    ((("client-id", "app"), ("user", None)), ("alice", "app")),
    ((("client-id", None), ("user", None)), ("alice", "app")),
    ((("user", None),), ("alice", None)),
    ((("client-id", "app"),), (None, "app")),
    ((("client-id", None),), (None, "app")),
]


def test_most_specific_quota_applies() -> None:
    limits = {entity: {QuotaType.PRODUCED.value: float(number)} for number, (entity, _) in enumerate(ORDER)}
    for number, (entity, owner) in enumerate(ORDER):
        assert resolve_quota(limits, QuotaType.PRODUCED, "alice", "app") == ClientQuota(float(number), owner)
        assert resolve_quota(limits, QuotaType.FETCHED, "alice", "app") is None
        del limits[entity]
    assert resolve_quota(limits, QuotaType.PRODUCED, "alice", "app") is None


def test_quota_of_another_type_does_not_shadow_a_default() -> None:
    limits = {PAIR: {QuotaType.FETCHED.value: 1.0}, ORDER[-1][0]: {QuotaType.PRODUCED.value: 2.0}}
    assert resolve_quota(limits, QuotaType.PRODUCED, "alice", "app") == ClientQuota(2.0, (None, "app"))


@pytest.mark.parametrize("entity", [entity for entity, _ in ORDER])
def test_entity_round_trips_as_text(entity: Entity) -> None:
    assert decode_entity(encode_entity(entity)) == entity
    assert validate_entity(entity) is None


@pytest.mark.parametrize(
    "entity", [(), (("group", "x"),), (("user", ""),), (("user", "a"), ("user", "b")), (("ip", "127.0.0.1"),)]
)
def test_invalid_entities_are_rejected(entity: Entity) -> None:
    assert validate_entity(entity) is not None


@pytest.mark.parametrize(
    ("key", "value", "good"),
    [
        ("producer_byte_rate", 1.0, True),
        ("producer_byte_rate", 1.5, False),
        ("producer_byte_rate", 0.0, False),
        ("consumer_byte_rate", -1.0, False),
        ("consumer_byte_rate", 1e30, False),
        ("request_percentage", 0.5, True),
        ("request_percentage", float("nan"), False),
        ("controller_mutation_rate", 0.1, True),
        ("connection_creation_rate", 1.0, False),
    ],
)
def test_quota_values_are_validated(key: str, value: float, good: bool) -> None:
    assert (validate_value(key, value) is None) is good
