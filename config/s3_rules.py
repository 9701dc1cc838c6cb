"""Validation across the `remote.s3` settings."""

from collections.abc import Iterator
from urllib.parse import urlsplit

from tierd.config.places import HostPort
from tierd.config.problem import SettingProblem, quote_value
from tierd.config.s3 import CUSTOMER, FROZEN, KMS, S3

_HTTP_PORT = 80


def find_s3_conflicts(s3: S3) -> Iterator[SettingProblem]:
    yield from _check_sse(s3)
    for kind in ("indexes", "manifest", "documents"):
        name = getattr(s3.storage_class, kind)
        if name in FROZEN:
            why = "tierd reads these objects constantly, and this storage class needs a restore before each read"
            yield SettingProblem(f"remote.s3.storage.class.{kind}", quote_value(name), why)
    if s3.proxy is not None and s3.proxy != "none":
        yield from _check_proxy(s3.proxy)


def _check_proxy(proxy: str) -> Iterator[SettingProblem]:
    url = urlsplit(proxy)
    if url.password is not None or "@" in url.path:  # a slash in the password ends the authority early
        yield SettingProblem("remote.s3.proxy", None, "must not contain a password: put the URL in HTTPS_PROXY instead")
    elif url.scheme not in ("http", "https"):
        yield SettingProblem("remote.s3.proxy", quote_value(proxy), "expected a proxy URL such as http://HOST:PORT")


def _check_sse(s3: S3) -> Iterator[SettingProblem]:
    sse = s3.sse
    if sse.mode == CUSTOMER and sse.customer_key_file is None:
        yield SettingProblem("remote.s3.sse.customer.key.file", None, "required with remote.s3.sse.mode=customer")
    if sse.mode != CUSTOMER and sse.customer_key_file is not None:
        why = "requires remote.s3.sse.mode=customer"
        yield SettingProblem("remote.s3.sse.customer.key.file", quote_value(sse.customer_key_file), why)
    if sse.kms_key_id is not None and sse.mode not in KMS:
        why = f"requires remote.s3.sse.mode={' or '.join(KMS)}"
        yield SettingProblem("remote.s3.sse.kms.key.id", quote_value(sse.kms_key_id), why)
    if sse.mode == CUSTOMER and s3.endpoint is not None and is_cleartext(s3.endpoint):
        why = "remote.s3.sse.mode=customer would send the key unencrypted with each request: use https"
        yield SettingProblem("remote.s3.endpoint", quote_value(s3.endpoint), why)


def is_cleartext(endpoint: str) -> bool:
    """Whether requests to *endpoint* leave this machine unencrypted."""
    url = urlsplit(endpoint)
    return url.scheme == "http" and not HostPort(url.hostname or "", _HTTP_PORT).is_loopback
