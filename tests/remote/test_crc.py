"""CRC-32C combination and header encoding."""

from hypothesis import given
from hypothesis import strategies as st

from tierd.remote import crc


def test_known_value() -> None:
    assert crc.crc32c(b"123456789") == 0xE3069283
    assert crc.to_header(0xE3069283) == "4waSgw=="


@given(st.lists(st.binary(max_size=300)))
def test_combined_crc_equals_crc_of_the_concatenation(parts: list[bytes]) -> None:
    assert crc.combine_all((crc.crc32c(p), len(p)) for p in parts) == crc.crc32c(b"".join(parts))


def test_combine_handles_large_parts() -> None:
    a, b = bytes(range(256)) * 65_537, b"\xff" * (16 * 1024 * 1024)
    assert crc.combine(crc.crc32c(a), crc.crc32c(b), len(b)) == crc.crc32c(b, crc.crc32c(a))


@given(st.integers(0, 2**32 - 1))
def test_header_round_trip(value: int) -> None:
    assert crc.from_header(crc.to_header(value)) == value


def test_absent_composite_and_invalid_headers_give_no_crc() -> None:
    assert crc.from_header(None) is None
    assert crc.from_header("4waSgw==-3") is None
    assert crc.from_header("not base64!") is None
    assert crc.from_header("AAAA") is None
