"""The main loop of each of the broker's child processes: serve RPC requests until the parent's socket closes."""

import argparse
import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import Any, NoReturn

from tierd.base.errors import RemoteUnavailable
from tierd.ipc.channel import Channel
from tierd.ipc.queued_stderr import drain_stderr, queue_stderr
from tierd.ipc.rpc import RpcPeer
from tierd.ipc.signals import ignore_termination

log = logging.getLogger(__name__)

EXIT_FATAL = 70

Fatal = Callable[[BaseException | None], None]
"""Logs an unexpected error and exits. The broker then starts a new child."""


def child_arguments(module: str) -> argparse.ArgumentParser:
    """Return a parser for the arguments that the parent passes to every child."""
    parser = argparse.ArgumentParser(f"python -m {module}", description="Internal process, started by the broker.")
    parser.add_argument("--fd", type=int, required=True, help="the child's end of the socket pair")
    parser.add_argument("--log-level", default="info")
    parser.add_argument("--log-format", default="text")
    return parser


def _exit(code: int) -> NoReturn:
    drain_stderr()
    os._exit(code)


def run_child(name: str, fd: int, register_handlers: Callable[[RpcPeer, Fatal], object]) -> None:
    """Serve the socket *fd*. When it closes, exit at once, without waiting for threads or work in progress."""

    def fatal(error: BaseException | None) -> None:
        log.critical("%s is exiting after an unexpected error", name, exc_info=error)
        _exit(EXIT_FATAL)

    def on_unhandled(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        log.error("unhandled: %s", context.get("message"))
        fatal(context.get("exception"))

    async def serve() -> None:
        asyncio.get_running_loop().set_exception_handler(on_unhandled)
        channel = Channel(sock, lambda body, fds: rpc.receive(body, fds), lambda: _exit(0))
        rpc: RpcPeer = RpcPeer("the broker", channel.send, RemoteUnavailable)
        register_handlers(rpc, fatal)
        await asyncio.Event().wait()

    ignore_termination()
    queue_stderr()
    sock = socket.socket(fileno=fd)
    sock.setblocking(False)
    asyncio.run(serve())
