"""A certificate authority and a server certificate per test module."""

import pytest

from kit.builders.certificates import CertificateAuthority, IssuedCertificate


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def server_certificate(authority: CertificateAuthority) -> IssuedCertificate:
    return authority.sign("server")
