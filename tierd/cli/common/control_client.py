"""Client of the daemon's control socket, `<state>/control.sock`. The protocol is in `tierd.daemon.control_socket`."""

import json
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tierd import __version__
from tierd.base.errors import Exit, TierdError, UsageError
from tierd.base.files import is_directory
from tierd.config.input_files import advise_on_denied_access
from tierd.ipc.socket_address import socket_address


class NotRunning(TierdError):
    """No daemon listens on the control socket."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"no daemon is running (cannot connect to {path}); start it with `tierd serve`")


class NoStateDirectory(NotRunning, UsageError):
    """The state directory does not exist, which usually means that its path was mistyped."""

    def __init__(self, state_dir: Path) -> None:
        remedy = "check --data, --state or -c, or, if the daemon is starting, wait until it prints `tierd ready`"
        UsageError.__init__(self, f"state directory {state_dir} does not exist; {remedy}")


class RequestFailed(TierdError):
    """The daemon returned an error. `exit` is the exit code that it reported."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.exit = code


class DaemonExited(RequestFailed):
    """The connection closed without a response, so the request may have been partly carried out."""

    def __init__(self) -> None:
        super().__init__("the daemon exited before it responded", Exit.FAILED)


@dataclass(frozen=True, slots=True)
class Reply:
    result: Any
    exit: int


def send_request(
    path: Path, command: str, /, *, on_progress: Callable[[Mapping[str, Any]], None] = lambda _: None, **fields: object
) -> Reply:
    """Send one request and wait for its result without a timeout. Raise NotRunning or RequestFailed."""
    with _connect(path) as connection, connection.makefile("rwb") as stream:
        try:
            stream.write(json.dumps({"version": __version__, "command": command, **fields}).encode() + b"\n")
            stream.flush()
            for line in stream:
                response = json.loads(line)
                if "progress" in response:
                    on_progress(response["progress"])
                elif "note" in response:
                    sys.stderr.write(f"note: {response['note']}\n")
                elif "error" in response:
                    raise RequestFailed(response["error"], response["exit"])
                else:
                    return Reply(response["result"], response["exit"])
        except ConnectionError:
            pass  # handled like a connection that closes without a response
    raise DaemonExited


def _connect(path: Path) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_address(path) as address:
            connection.connect(address)
    except FileNotFoundError, NotADirectoryError, ConnectionRefusedError:
        connection.close()
        if not is_directory(path.parent):
            raise NoStateDirectory(path.parent) from None
        raise NotRunning(path) from None
    except PermissionError as error:
        connection.close()
        raise PermissionError(f"cannot connect to {path}: {error.strerror}; {advise_on_denied_access(path)}") from error
    except OSError:
        connection.close()
        raise
    return connection
