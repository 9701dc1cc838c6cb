import json
import lzma

import pytest

from compat.installation import RELEASES


@pytest.fixture(scope="session", params=sorted(path.name for path in RELEASES.iterdir()))
def release(request):
    return request.param


@pytest.fixture(scope="session")
def expected(release):
    """What the release was given to store, and what it printed."""
    return json.loads(lzma.decompress((RELEASES / release / "expected.json.xz").read_bytes()))
