"""The fast timestamp parser agrees with botocore's."""

import pytest
from botocore.utils import parse_timestamp

from tierd.remote.stores.s3.client import parse_time

FORMS = ["2026-02-03T04:05:06.789Z", "2026-02-03T04:05:06.123456789Z", "Tue, 03 Feb 2026 04:05:06 GMT"]
ODD = ["2026-02-03 04:05:06 GMT", "2026-2-3T04:05:06Z", "2026-02-03T04:05:06+01:00", "1770091506"]


@pytest.mark.parametrize("text", FORMS + ODD)
def test_parse_time_agrees_with_botocore(text: str) -> None:
    assert parse_time(text) == parse_timestamp(text)


def test_invalid_timestamp_is_rejected() -> None:
    with pytest.raises(ValueError, match="timestamp"):
        parse_time("soon GMT")
