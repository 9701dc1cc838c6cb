import json
import lzma

import pytest

from compat.installation import RELEASES

_OLDEST_AND_NEWEST = ("a491cd8", "df63c4b3")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Leave out the tests of a `mode` for which their release has no fixture, and apply `outer_releases`."""

    def has_fixture(item):
        params = item.callspec.params if item.path.parent == RELEASES.parent and hasattr(item, "callspec") else {}
        return "mode" not in params or (RELEASES / params["release"] / f"{params['mode']}.tar.xz").exists()

    items[:] = filter(has_fixture, items)
    for item in items:
        if item.get_closest_marker("outer_releases") and item.callspec.params["release"] not in _OLDEST_AND_NEWEST:
            item.add_marker("full")


@pytest.fixture(scope="session", params=sorted(path.name for path in RELEASES.iterdir()))
def release(request):
    return request.param


@pytest.fixture(scope="session")
def expected(release):
    """What the release was given to store, and what it printed."""
    return json.loads(lzma.decompress((RELEASES / release / "expected.json.xz").read_bytes()))
