"""The warning that a consumer group must use one tierd address."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from tierd.base.errors import RemoteUnavailable
from tierd.daemon.run import SplitGroupWarning


def test_each_group_is_logged_once_when_there_are_several_nodes(caplog: pytest.LogCaptureFixture) -> None:
    groups: list[str] = []
    warning = SplitGroupWarning(lambda: groups, AsyncMock(side_effect=[1, RemoteUnavailable("down"), 3, 3, 3]))

    def check(*current: str) -> list[str]:
        groups[:] = current
        caplog.clear()
        asyncio.run(warning.check())
        return [record.group for record in caplog.records]

    assert [check(), check("a"), check("a"), check("a"), check("a")] == [[], [], [], ["a"], []]
    assert check("b") == ["b"]
    assert check("a", "b") == ["a"], "a group that was deleted is forgotten"
