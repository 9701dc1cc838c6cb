"""Options that change while a restarted tierer assembles its mode, such as Kafka's credentials, are not lost."""

import asyncio
from unittest.mock import Mock

from tierd.daemon.tierer.process import TiererProcess


def test_hook_that_is_registered_after_a_reconfiguration_receives_it():
    applied = []

    async def assemble(process, options):
        process._reconfigure("changed")
        process.reconfigure_hooks.append(applied.append)

    process = TiererProcess(Mock(), assemble, Mock(), Mock(), Mock())
    asyncio.run(process._configure("initial"))
    assert applied == ["changed"]
