"""Parsing and formatting of principals."""

import pytest

from tierd.base.session import ANONYMOUS, NO_SESSION, Principal


@pytest.mark.parametrize("text", ["User:alice", "User:CN=a:b,O=c", "User:ANONYMOUS"])
def test_principal_round_trips_through_text(text: str) -> None:
    assert str(Principal.parse(text)) == text


@pytest.mark.parametrize("text", ["", "alice", ":alice", "User:"])
def test_invalid_principal_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="User:alice"):
        Principal.parse(text)


def test_default_session_is_anonymous() -> None:
    assert NO_SESSION.principal == ANONYMOUS == Principal.parse("User:ANONYMOUS")
