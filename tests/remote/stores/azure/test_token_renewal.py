"""An access token is renewed when its issuer advises that, and stays in use while the issuer fails."""

import threading
import time

import pytest

from tierd.remote.stores.azure import client
from tierd.remote.stores.http.retry import CredentialsUnavailable

pytest.importorskip("azure.identity", reason="needs the extra `azure`")

URL = "https://127.0.0.1:1/account"
HOUR_S = 3600


def test_token_is_renewed_early_and_outlasts_an_outage(monkeypatch):
    from azure.core.credentials import AccessToken, AccessTokenInfo

    now_s, calls, is_down = int(time.time()), 0, False

    class Credential:
        def __init__(self, **options):
            pass

        def get_token_info(self, scope):
            nonlocal calls
            calls += 1
            if is_down:
                raise OSError("the issuer is down")
            return AccessTokenInfo(f"token-{calls}", now_s + 24 * HOUR_S, refresh_on=now_s + 12 * HOUR_S)

        def get_token(self, scope):
            return AccessToken(self.get_token_info(scope).token, now_s + 24 * HOUR_S)

    def next_token():
        header = account.authorize("GET", URL, {})[1]["Authorization"]
        for thread in threading.enumerate():
            if thread.name == "azure-token":
                thread.join()
        return header.removeprefix("Bearer ")

    monkeypatch.setattr("azure.identity.DefaultAzureCredential", Credential)
    monkeypatch.setattr(time, "time", lambda: now_s)
    account = client.find_account(URL, {}, 10_000)
    assert next_token() == "token-1"
    now_s, is_down = now_s + 13 * HOUR_S, True
    assert [next_token() for _ in range(5)] == ["token-1"] * 5
    assert calls == 2
    now_s, is_down = now_s + 60, False
    next_token()
    assert next_token() == "token-3"
    now_s, is_down = now_s + 24 * HOUR_S, True
    with pytest.raises(CredentialsUnavailable, match="the issuer is down"):
        next_token()
