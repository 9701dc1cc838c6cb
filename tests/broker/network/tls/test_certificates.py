"""Client certificate principals, rejected certificates, invalid files and reloading."""

import asyncio
import ssl
from pathlib import Path

import pytest

from broker.network.tls.harness import logged_reasons, serving, tls_client, tls_config
from broker.serving import echo, framed, read_response, run, until
from kit.builders.certificates import CertificateAuthority, IssuedCertificate
from tierd.base.errors import StartRefused
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.tls import CertificateError, TlsListenerConfig
from tierd.config.listeners import Tls


@pytest.mark.parametrize("least", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_client_certificate_determines_the_principal(
    authority: CertificateAuthority, server_certificate: IssuedCertificate, least: ssl.TLSVersion
) -> None:
    async def scenario() -> None:
        seen = []

        def handler(frame: memoryview, connection: Connection) -> HandlerResult:
            seen.append(connection.session)
            return framed(b"")

        rules = "RULE:^CN=(.*?),OU=tests$/$1/U"
        tls = tls_config(server_certificate, ca=authority.file, client_auth="requested", mapping_rules=rules)
        async with serving(handler, tls) as (served, _, port):
            for shown in (authority.sign("alice"), None):
                context = authority.client(shown)
                context.maximum_version = least
                async with tls_client(port, context) as (reader, writer):
                    writer.write(framed(b""))
                    await read_response(reader)
            other = authority.client(authority.sign("bob", unit="others"))
            async with tls_client(port, other) as (reader, writer):
                assert await reader.read() == b""
            assert served.counters.handshakes_failed == 1
        assert [str(session.principal) for session in seen] == ["User:ALICE", "User:ANONYMOUS"]
        assert all(session.tls and session.listener == "SSL" and session.host == "127.0.0.1" for session in seen)

    run(scenario())


def test_missing_untrusted_or_expired_certificate_is_rejected(
    authority: CertificateAuthority,
    server_certificate: IssuedCertificate,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        tls = tls_config(server_certificate, ca=authority.file, client_auth="required")
        foreign = CertificateAuthority(tmp_path / "other").sign("eve")
        async with serving(echo, tls) as (served, _, port):
            for shown in (None, foreign, authority.sign("old", days=-1)):
                with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):  # noqa: PT012
                    async with tls_client(port, authority.client(shown)) as (reader, writer):
                        writer.write(framed(b"x"))
                        await read_response(reader)
            await until(lambda: served.counters.handshakes_failed == 3)
            assert served.connections == 0

    run(scenario())
    reasons = logged_reasons(caplog)
    assert "sent no certificate" in reasons
    assert "the client's certificate was rejected: unable to get local issuer certificate" in reasons
    assert "the client's certificate was rejected: certificate has expired" in reasons


def test_reloaded_certificate_applies_to_new_connections(authority: CertificateAuthority, tmp_path: Path) -> None:
    async def scenario() -> None:
        server_certificate = authority.sign("first", file="renewed")
        tls = tls_config(server_certificate)
        async with serving(echo, tls) as (_, _, port), tls_client(port, authority.client()) as (reader, writer):
            authority.sign("second", file="renewed")
            tls.renew()
            async with tls_client(port, authority.client()) as (_, later):
                assert subject(writer) == "first"
                assert subject(later) == "second"
            server_certificate.key.write_text("nothing")
            with pytest.raises(CertificateError, match=r"renewed\.key: contains no valid PEM private key"):
                tls.renew()
            async with tls_client(port, authority.client()) as (_, later):
                assert subject(later) == "second"
            writer.write(framed(b"still there"))
            assert await read_response(reader) == b"still there"

    run(scenario())


def test_mapping_rules_are_ignored_on_sasl_listeners(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        settings = Tls(
            certificate=server_certificate.certificate,
            key=server_certificate.key,
            ca=authority.file,
            client_auth="required",
            mapping_rules="RULE:^nobody$/x/",
        )
        for names, failed in ((True, 1), (False, 0)):
            async with serving(echo, TlsListenerConfig(settings, names=names)) as (served, _, port):
                async with tls_client(port, authority.client(authority.sign("alice"))) as (reader, writer):
                    if not names:
                        writer.write(framed(b"a"))
                    assert await reader.read(5) == (b"" if names else framed(b"a"))
                assert served.counters.handshakes_failed == failed

    run(scenario())


def subject(writer: asyncio.StreamWriter) -> str:
    rows = writer.get_extra_info("peercert")["subject"]
    return str(dict(pair for row in rows for pair in row)["commonName"])


def test_error_names_the_unusable_file(
    authority: CertificateAuthority, server_certificate: IssuedCertificate, tmp_path: Path
) -> None:
    locked = authority.sign("locked", password="secret")
    (tmp_path / "empty.pem").touch()
    for files, reason in (
        (IssuedCertificate(server_certificate.certificate, locked.key), "the key is encrypted"),
        (
            IssuedCertificate(server_certificate.certificate, authority.sign("third").key),
            "the key does not match the first certificate",
        ),
        (IssuedCertificate(tmp_path / "none.pem", server_certificate.key), "No such file"),
        (
            IssuedCertificate(tmp_path / "empty.pem", server_certificate.key),
            "empty.pem: contains no valid PEM certificate",
        ),
        (IssuedCertificate(server_certificate.key, server_certificate.key), "contains no valid PEM certificate"),
        (
            IssuedCertificate(server_certificate.certificate, server_certificate.certificate),
            "contains no valid PEM private key",
        ),
    ):
        with pytest.raises(StartRefused, match=reason):
            tls_config(files)
    with pytest.raises(StartRefused, match=r"ssl\.key\.password is wrong"):
        tls_config(locked, key_password="wrong")
    tls_config(locked, key_password="secret")
    with pytest.raises(StartRefused, match="no valid PEM CA certificate"):
        tls_config(server_certificate, ca=server_certificate.key)


def test_missing_file_error_names_that_file(server_certificate: IssuedCertificate, tmp_path: Path) -> None:
    missing = tmp_path / "none.pem"
    with pytest.raises(StartRefused) as raised:
        tls_config(IssuedCertificate(missing, server_certificate.key))
    assert str(raised.value) == f"cannot enable TLS: {missing}: No such file or directory"
