"""Modes are described in one place, and other code asks for their properties."""

import re

import pytest

from kit.paths import REPOSITORY, list_sources
from tierd.config.modes import describe_mode

TESTS_A_NAME = re.compile(
    r"\.is_(watch|archive)\b|mode\"?\]? (==|!=|in|not in) \(?(OWN|WATCH|ARCHIVE|\"(own|watch|archive)\")"
)
DEFINE_A_MODE = (
    "config/mode",
    "config/serving.py",
    "tierd/cli/commands/init/",
)
"""These hold each mode's description, its default and ignored settings, and its configuration and unit templates."""


def test_only_the_definitions_of_the_modes_test_their_names():
    testing = {str(path.relative_to(REPOSITORY)) for path in list_sources() if TESTS_A_NAME.search(path.read_text())}
    assert "config/model.py" in testing
    assert [name for name in testing if not name.startswith(DEFINE_A_MODE)] == []


@pytest.mark.parametrize(("name", "owns_logs"), [(None, True), ("own", True), ("watch", False), ("archive", False)])
def test_status_without_a_mode_is_that_of_own_mode(name, owns_logs):
    assert describe_mode(name).owns_logs is owns_logs
