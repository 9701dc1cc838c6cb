"""The throttle time is set in every response version that has the field, and nothing else changes."""

import dataclasses

import pytest
from kio.index import load_response_schema

from tierd.broker.quotas.throttling import with_throttle_time
from tierd.protocol.codes import API, ApiKey, has_flexible_header
from tierd.protocol.fetch import encode_fetch_response
from tierd.protocol.generic_codec import DecodeCursor, encode_control, field_specs, get_reader, make_response
from tierd.protocol.produce import PartitionProduced, encode_produce_response

EVERY = [
    (key, version)
    for key, served in API.items()
    for version in range(served.first, served.last + 1)
    if key not in (ApiKey.PRODUCE, ApiKey.FETCH, ApiKey.API_VERSIONS)
]
THROTTLE_MS = 1234


def read(key: int, version: int, raw: bytes) -> object:
    head = 9 if has_flexible_header(key, version) else 8
    return get_reader(load_response_schema(key, version))(DecodeCursor(memoryview(raw), head))


def patched_throttle_ms(key: int, version: int, raw: bytes) -> int | None:
    """Patch the response, check that only the throttle time changed, and return it in milliseconds."""
    assert isinstance(raw, bytes)
    changed = with_throttle_time(key, version, raw, THROTTLE_MS)
    assert isinstance(changed, bytes)
    before, after = read(key, version, raw), read(key, version, changed)
    if not hasattr(after, "throttle_time"):
        assert changed == raw
        return None
    assert dataclasses.replace(after, throttle_time=before.throttle_time) == before  # type: ignore[attr-defined, type-var]
    return round(after.throttle_time.total_seconds() * 1000)


@pytest.mark.parametrize(("key", "version"), EVERY)
def test_throttle_time_is_set_in_control_responses(key: ApiKey, version: int) -> None:
    raw = encode_control(7, version, make_response(key, version))
    has = "throttle_time" in [shape.name for shape in field_specs(load_response_schema(key, version))]
    assert patched_throttle_ms(key, version, raw) == (THROTTLE_MS if has else None)


@pytest.mark.parametrize("version", range(3, API[ApiKey.PRODUCE].last + 1))
def test_throttle_time_is_set_in_produce_responses(version: int) -> None:
    topic: str | bytes = "t" if version < 13 else b"0123456789abcdef"
    rows = [(topic, [PartitionProduced(0, 0, 5, None, 0), PartitionProduced(1, 3, message="why")])]
    assert patched_throttle_ms(ApiKey.PRODUCE, version, encode_produce_response(7, version, rows)) == THROTTLE_MS


@pytest.mark.parametrize("version", range(4, API[ApiKey.FETCH].last + 1))
def test_throttle_time_is_set_in_fetch_responses(version: int) -> None:
    (raw,) = encode_fetch_response(7, version, [])
    assert patched_throttle_ms(ApiKey.FETCH, version, raw) == THROTTLE_MS
