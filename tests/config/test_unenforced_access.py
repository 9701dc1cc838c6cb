"""`tierd config check` fails if a setting suggests an access control that would not be enforced."""

import pytest

from kit.harnesses.cli import tierd


@pytest.mark.parametrize(
    ("settings", "refused"),
    [
        ("super.users=User:a", "authorizer.enable"),
        ("http.address=0.0.0.0:1 listener.allow.anonymous=true", "http.address"),
        ("http.address=0.0.0.0:1 http.allow.anonymous=true listener.address=0.0.0.0:2", "listener."),
    ],
)
def test_check_fails(capsys, tmp_path, settings, refused):
    result = tierd(capsys, "config", "check", "--data", tmp_path, *(f"--set={item}" for item in settings.split()))
    assert (result.code, refused in result.err) == (2, True), result
