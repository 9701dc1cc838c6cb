"""Runs tierd, with OAUTHBEARER listeners that also accept the IAM tokens of Amazon MSK.

The signature is computed from the definition of Signature Version 4, without botocore. The secret of the access key K
is `secret-K`. The key of each accepted login is appended to `iam-logins`, next to the JWKS file.
A file `iam-busy` there refuses one login, as MSK does above its limit of new connections.
"""

import base64
import hashlib
import hmac
import runpy
from datetime import datetime
from urllib.parse import parse_qsl, quote, urlsplit

REGION = "eu-west-1"
PROGRAM = ("-P", __file__)


def parse(token):
    url = urlsplit(base64.urlsafe_b64decode(token + "==").decode())
    return url.netloc, url.path, dict(parse_qsl(url.query))


def verify(token):
    """Return the access key and the expiry time. Raises ValueError for a wrong signature."""
    host, path, query = parse(token)
    signature, _ = query.pop("X-Amz-Signature"), query.pop("User-Agent")
    key, date = query["X-Amz-Credential"].partition("/")[0], query["X-Amz-Date"]
    scope = (date[:8], REGION, "kafka-cluster", "aws4_request")
    pairs = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(query.items()))
    request = f"GET\n{path}\n{pairs}\nhost:{host}\n\nhost\n{hashlib.sha256().hexdigest()}"
    text = f"AWS4-HMAC-SHA256\n{date}\n{'/'.join(scope)}\n{hashlib.sha256(request.encode()).hexdigest()}"
    digest = f"AWS4secret-{key}".encode()
    for part in (*scope, text):
        digest = hmac.digest(digest, part.encode(), "sha256")
    if (digest.hex(), host, query["Action"]) != (signature, f"kafka.{REGION}.amazonaws.com", "kafka-cluster:Connect"):
        raise ValueError("wrong signature")
    return key, datetime.fromisoformat(date).timestamp() + int(query["X-Amz-Expires"])


def _main():
    from tierd.broker.network.sasl.oauthbearer import Bearer, InvalidToken, TokenValidator

    check_jwt = TokenValidator.check

    def check(self, token):
        if "." in token:
            return check_jwt(self, token)
        if (busy := self.files[0].with_name("iam-busy")).exists():
            busy.unlink()
            raise InvalidToken("Too many connects")
        try:
            key, expires_s = verify(token)
        except ValueError as error:
            raise InvalidToken(str(error)) from None
        with self.files[0].with_name("iam-logins").open("a") as logins:
            logins.write(f"{key}\n")
        return Bearer("alice", int(1000 * expires_s))

    TokenValidator.check = check
    runpy.run_module("tierd", run_name="__main__")


if __name__ == "__main__":
    _main()
