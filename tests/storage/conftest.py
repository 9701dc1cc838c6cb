"""One log in one data directory, for most storage tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.builders.logs import DataDirectory, OpenLog
from tierd.storage.log.log import Log


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[OpenLog]:
    data_dir = DataDirectory(tmp_path)
    directory = data_dir.open()
    opened = OpenLog(data_dir, directory, data_dir.new_log(directory))
    yield opened
    opened.directory.close(clean=False)


@pytest.fixture
def log(opened: OpenLog) -> Log:
    return opened.log
