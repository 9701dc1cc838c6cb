"""The host that the recovery tests share."""

from contextlib import ExitStack

import pytest

from kit.harnesses.recovery_host import RecoveryHost


@pytest.fixture
def host(tmp_path):
    with ExitStack() as stack:
        yield RecoveryHost(tmp_path, stack)
