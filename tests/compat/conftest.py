import json
import lzma

import pytest

from compat.installation import RELEASES, unpack

_OLDEST = "a491cd8"
_NEWEST_WITHOUT_VERSION_FILE = "df63c4b3"


def _find_newest():
    versions = {path.parent.name: [*map(int, path.read_text().split("."))] for path in RELEASES.glob("*/VERSION")}
    return max(versions, key=versions.get, default=_NEWEST_WITHOUT_VERSION_FILE)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Leave out the tests of a `mode` for which their release has no fixture, and apply `outer_releases`.

    A test without that parameter needs the fixture `own`, or the interface that is recorded with it.
    """

    def has_fixture(item):
        params = item.callspec.params if item.path.parent == RELEASES.parent and hasattr(item, "callspec") else {}
        name = f"{params.get('mode', 'own')}.tar.xz"
        return "release" not in params or (RELEASES / params["release"] / name).exists()

    items[:] = filter(has_fixture, items)
    outer = _OLDEST, _find_newest()
    for item in items:
        if item.get_closest_marker("outer_releases") and item.callspec.params["release"] not in outer:
            item.add_marker("full")


@pytest.fixture(scope="session", params=sorted(path.name for path in RELEASES.iterdir()))
def release(request):
    return request.param


@pytest.fixture(scope="session")
def expected(release):
    """What the release was given to store, and what it printed."""
    return json.loads(lzma.decompress((RELEASES / release / "expected.json.xz").read_bytes()))


@pytest.fixture
def installation(release, mode, tmp_path, capsys):
    return unpack(release, mode, tmp_path, capsys)
