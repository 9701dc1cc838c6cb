"""The supported versions of the main APIs, compared with the ApiVersions response of Kafka 4.3.1."""

from typing import Any

import pytest
from kio.index import load_response_schema
from kio.serial import entity_reader

from protocol.frames import recorded
from tierd.protocol.codes import API, ApiKey


@pytest.mark.parametrize(
    "key", [ApiKey.PRODUCE, ApiKey.FETCH, ApiKey.METADATA, ApiKey.OFFSET_COMMIT, ApiKey.OFFSET_FETCH]
)
def test_supported_version_range_matches_kafka(key: ApiKey) -> None:
    frame = recorded("response", ApiKey.API_VERSIONS)[-1]
    schema = load_response_schema(ApiKey.API_VERSIONS, frame.version)
    _, position = entity_reader(schema.__header_schema__)(frame.raw, 0)
    response: Any
    response, _ = entity_reader(schema)(frame.raw, position)
    (row,) = [row for row in response.api_keys if row.api_key == key]
    assert (API[key].first, API[key].last) == (row.min_version, row.max_version)
