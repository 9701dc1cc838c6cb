"""One log in one data directory, for most storage tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.builders.logs import DataDirectory, OpenLog
from tierd.storage.log.log import Log


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[OpenLog]:
    place = DataDirectory(tmp_path)
    directory = place.open()
    opened = OpenLog(place, directory, place.new_log(directory))
    yield opened
    opened.directory.close(clean=False)


@pytest.fixture
def log(opened: OpenLog) -> Log:
    return opened.log
