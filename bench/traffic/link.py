"""Two private network namespaces, joined by a link that delays packets. The host's network is not changed."""

import ctypes
import fcntl
import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from bench.archive.proxy import build_go_program

NEAR_HOST, FAR_HOST = "192.0.2.1", "192.0.2.2"
_MTU_BYTES = 8500
"""That between two AWS regions. Smaller packets would only cost the relay more CPU time."""
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001


class Namespace:
    """A thread in a new network namespace. The sockets, threads and processes that it creates are in there too."""

    def __init__(self, host: str) -> None:
        self._thread = ThreadPoolExecutor(1)
        self.device_fd = self.run(_enter_namespace, host)

    def run[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        return self._thread.submit(function, *arguments).result()

    def close(self) -> None:
        self._thread.shutdown()
        os.close(self.device_fd)


@contextmanager
def open_link(round_trip_ms: float) -> Iterator[tuple[Namespace, Namespace]]:
    """Yield the namespaces of NEAR_HOST and FAR_HOST."""
    program = build_go_program(Path(__file__).with_name("delay.go"))
    with closing(Namespace(NEAR_HOST)) as near, closing(Namespace(FAR_HOST)) as far:
        command = [program, f"-near={near.device_fd}", f"-far={far.device_fd}", f"-delay={round_trip_ms / 2}ms"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=(near.device_fd, far.device_fd)):
            yield near, far


def _enter_namespace(host: str) -> int:
    """Move this thread to a new namespace, and return a TUN device there that has the address *host*."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace; run as root, or under `unshare -r`")
    device_fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device_fd, _TUNSETIFF, struct.pack("16sH22x", b"tun0", _IFF_TUN_NO_PI))
    commands = (
        "link set lo up",
        f"address add {host}/24 dev tun0",
        f"link set tun0 mtu {_MTU_BYTES} txqueuelen 10000 up",
    )
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
    return device_fd
