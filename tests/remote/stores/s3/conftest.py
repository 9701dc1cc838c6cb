"""A scripted server, in cleartext and with TLS, and stores that connect to it."""

import ssl
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from kit.builders.certificates import CertificateAuthority
from kit.fakes.scripted_http import scripted_server
from tierd.base.clock import SystemClock
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.capabilities import S3Features
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.store import S3Store


@pytest.fixture(scope="session")
def s3_certificates(tmp_path_factory):
    """The CA file, and a server context with a certificate from that CA."""
    authority = CertificateAuthority(tmp_path_factory.mktemp("s3-ca"))
    signed = authority.sign("s3")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(str(signed.certificate), str(signed.key))
    return authority.file, context


@pytest.fixture(params=["http", "https"])
def scripted(request, s3_certificates):
    with scripted_server(s3_certificates[1] if request.param == "https" else None) as server:
        yield server


@pytest.fixture
def connect(scripted, s3_certificates):
    """Opens stores on the scripted server. They do not retry, and rely on the server to verify CRC-32C."""
    base = S3Options(
        endpoint=scripted.endpoint,
        region="eu-x",
        path_style=True,
        proxy="none",
        access_key_id="a",
        secret_access_key="s",
        ca_bundle=s3_certificates[0],
    )

    def open_one(options=None, **arguments):
        defaults = {"policy": RetryPolicy(tries=1), "features": S3Features(put_md5=False, part_md5=False)}
        store = S3Store("bucket", replace(base, **options or {}), clock=SystemClock(), **defaults | arguments)
        return stack.enter_context(closing(store))

    with ExitStack() as stack:
        yield open_one
