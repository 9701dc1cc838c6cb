"""Typed, bidirectional RPC between two tierd processes.

A `Procedure` is declared once, as a function without a body. Calling it builds a `Request`, and its handler takes the
same arguments, so mypy checks both the caller and the handler. A `Notice` is declared likewise, and has no reply.

On the wire, each message is the sender's release and the pickled tuple `(kind, call id, body)`, where the kind is
"reply", "error", "progress" or the procedure's name. Names must therefore be unique. Unpickling can run code, so use
this only on the private socket pair between a process and its child.
"""

import asyncio
import inspect
import logging
import os
import pickle
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Concatenate, NamedTuple

from tierd import __version__
from tierd.base.errors import (
    Archived,
    ArchiveNotFound,
    CorruptFile,
    DiskFull,
    RemoteUnavailable,
    StartRefused,
    TierdError,
    UsageError,
    WrongStartOptions,
)
from tierd.ipc.channel import ChannelClosed

log = logging.getLogger(__name__)


_PRESERVED_ERRORS = {
    error.__name__: error
    for error in (RemoteUnavailable, ArchiveNotFound, StartRefused, Archived, DiskFull, UsageError)
}
_RELEASE = f"{__version__}\n".encode()


class BadMessage(TierdError):
    """The other process is a different release of tierd, or has a bug."""


class Message(NamedTuple):
    """The name of a procedure or a notice, and its arguments."""

    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Notification(Message):
    """A one-way message. Its handler runs as soon as it arrives, so notifications are applied in order."""


class Request[Reply, Progress = Any](Message):
    """A message that is answered with any number of *Progress* values, and then a *Reply* or an error.

    Each request is handled in a task of its own.
    """


class Route(NamedTuple):
    name: str
    handler: Callable[..., Any]
    is_notice: bool = False
    takes_call: bool = False


class Procedure[**P, Reply, Progress = Any]:
    """A decorator that declares a request by the signature of a function."""

    def __init__(self, declaration: Callable[P, Reply]) -> None:
        self.name = declaration.__name__

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Request[Reply, Progress]:
        return Request(self.name, args, kwargs)

    def handled_by(self, handler: Callable[P, Awaitable[Reply] | Reply]) -> Route:
        return Route(self.name, handler)

    def handled_with_call(self, handler: Callable[Concatenate[Call, P], Awaitable[Reply] | Reply]) -> Route:
        """For a handler that sends progress, passes descriptors, or polls for its cancellation."""
        return Route(self.name, handler, takes_call=True)


class with_progress[Progress]:
    """A decorator that declares a `Procedure` whose handler sends values of *kind* before it replies."""

    def __init__(self, kind: type[Progress]) -> None:
        pass

    def __call__[**P, Reply](self, declaration: Callable[P, Reply]) -> Procedure[P, Reply, Progress]:
        return Procedure(declaration)


class Notice[**P]:
    """A decorator that declares a notification by the signature of a function."""

    def __init__(self, declaration: Callable[P, None]) -> None:
        self.name = declaration.__name__

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Notification:
        return Notification(self.name, args, kwargs)

    def handled_by(self, handler: Callable[P, None]) -> Route:
        return Route(self.name, handler, is_notice=True)


@Notice
def cancel(call_id: int, /) -> None:
    """The caller no longer needs the result of a call. By default this only sets `Call.cancelled`."""


@dataclass(slots=True)
class Call:
    """The context of a request that is being handled."""

    id: int
    fds: list[int]
    """The file descriptors that arrived with the request. The handler owns them."""
    send_progress: Callable[[Any], None]
    reply_fds: Sequence[int] = ()
    """File descriptors to pass with the reply. They must stay open until it has been sent."""
    cancelled: bool = False
    """Any thread may poll this flag."""


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """An exception in transit. *kind* is the name of its class."""

    kind: str
    detail: str
    where: str = ""
    position: int = 0
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    may_pass: bool = False

    @classmethod
    def from_error(cls, error: BaseException) -> ErrorReply:
        """Convert *error*. A subclass of an error that callers handle is sent as that base class."""
        if isinstance(error, CorruptFile):
            return cls(CorruptFile.__name__, error.reason, error.where, error.position)
        if isinstance(error, WrongStartOptions):
            return cls(WrongStartOptions.__name__, error.reason, add=error.add, remove=error.remove)
        names = (name for name, base in _PRESERVED_ERRORS.items() if isinstance(error, base))
        may_pass = isinstance(error, StartRefused) and error.may_pass
        return cls(next(names, type(error).__name__), str(error), may_pass=may_pass)

    def to_error(self) -> TierdError:
        if self.kind == CorruptFile.__name__:
            return CorruptFile(self.where, self.position, self.detail)
        if self.kind == WrongStartOptions.__name__:
            return WrongStartOptions(self.detail, self.add, self.remove)
        if self.may_pass:
            return StartRefused(self.detail, may_pass=True)
        if self.kind == TierdError.__name__:  # its message is complete
            return CallFailed(self.detail)
        known = _PRESERVED_ERRORS.get(self.kind)
        return CallFailed(f"{self.kind}: {self.detail}") if known is None else known(self.detail)


class CallFailed(TierdError):
    """The other process replied with an error whose class is not preserved across RPC."""


@dataclass(slots=True)
class _PendingCall:
    future: asyncio.Future[tuple[Any, list[int]]]
    on_reply: Callable[[Any], None] | None
    on_progress: Callable[[Any], object] | None


class RpcPeer:
    """One end of an RPC connection: its handler table and its calls in flight. Event loop thread only.

    A peer outlives its connections. The owner passes incoming messages to `receive` and reports a closed connection
    with `connection_lost`. Calls raise *unavailable* if the other process is not running or exits before it replies.

    A TierdError or OSError from a request handler is raised in the caller. Any other exception is a bug and goes to
    the event loop's exception handler.
    """

    def __init__(
        self, peer_name: str, send: Callable[[bytes, Sequence[int]], None], unavailable: type[TierdError]
    ) -> None:
        self._peer_name = peer_name
        self._send = send
        self._unavailable = unavailable
        self._routes: dict[str, Route] = {}
        self._call_ids = count(1)
        self._pending: dict[int, _PendingCall] = {}
        self._handling: dict[int, tuple[Call, asyncio.Task[None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.register(cancel.handled_by(self._mark_cancelled))

    # --- outgoing ----------------------------------------------------------------------------------------------------
    async def call[Reply](
        self, request: Request[Reply], *, fds: Sequence[int] = (), on_reply: Callable[[Reply], None] | None = None
    ) -> Reply:
        """Send *request* with the descriptors *fds* and return its reply. Cancelling the call sends `cancel`.

        *on_reply* runs before any later message is handled, whereas the caller resumes only after that.
        """
        return (await self._exchange(request, fds, on_reply=on_reply))[0]

    async def call_for_fds[Reply](self, request: Request[Reply]) -> tuple[Reply, list[int]]:
        """Like `call`, but also return the descriptors that came with the reply. The caller must close them."""
        return await self._exchange(request)

    async def stream[Reply, Progress](
        self, request: Request[Reply, Progress], on_progress: Callable[[Progress], bool | None]
    ) -> Reply:
        """Like `call`. If *on_progress* returns False, send `cancel`, ignore further progress and await the reply."""
        return (await self._exchange(request, on_progress=on_progress))[0]

    def notify(self, notification: Notification) -> None:
        """Send *notification*, or drop it if the other process is not running."""
        self._post(notification.name, 0, notification[1:])

    async def _exchange[Reply](
        self,
        request: Request[Reply],
        fds: Sequence[int] = (),
        on_reply: Callable[[Any], None] | None = None,
        on_progress: Callable[[Any], object] | None = None,
    ) -> tuple[Reply, list[int]]:
        call_id, future = next(self._call_ids), asyncio.get_running_loop().create_future()
        self._pending[call_id] = pending = _PendingCall(future, on_reply, on_progress)
        try:
            self._send(pack(request.name, call_id, request[1:]), fds)
            return await pending.future
        except ChannelClosed as error:
            raise self._unavailable(f"{self._peer_name} is not running") from error
        except asyncio.CancelledError:
            if future.done() and not future.cancelled() and future.exception() is None:
                _close_all(future.result()[1])  # the reply arrived, but the caller was cancelled before it resumed
            self.notify(cancel(call_id))
            raise
        finally:
            del self._pending[call_id]

    def _post(self, kind: str, call_id: int, body: Any, fds: Sequence[int] = ()) -> None:
        try:
            self._send(pack(kind, call_id, body), fds)
        except ChannelClosed:
            log.debug("dropping a %s message: %s is not running", kind, self._peer_name)

    # --- incoming ----------------------------------------------------------------------------------------------------
    def register(self, *routes: Route) -> None:
        """Add handlers, replacing any earlier handlers of the same messages."""
        self._routes.update((route.name, route) for route in routes)

    def receive(self, raw: bytes, fds: list[int]) -> None:
        """Handle one incoming message. Raise BadMessage if it is from another release or an unknown notification."""
        kind, call_id, body = unpack(raw)
        if kind in ("reply", "error", "progress"):
            self._receive_response(kind, call_id, body, fds)
        elif kind in self._routes:
            route, (args, kwargs) = self._routes[kind], body
            if route.is_notice:
                route.handler(*args, **kwargs)
            else:
                self._start_handler(route, args, kwargs, call_id, fds)
        elif call_id:
            error = ErrorReply("UnsupportedRequest", f"{kind} has no handler in this mode or state")
            self._post("error", call_id, error)
        else:
            raise BadMessage(f"unexpected {kind} notification from {self._peer_name}")

    def _receive_response(self, kind: str, call_id: int, body: Any, fds: list[int]) -> None:
        pending = self._pending.get(call_id)
        if pending is None or pending.future.done():
            _close_all(fds)
        elif kind == "error":
            pending.future.set_exception(body.to_error())
        elif kind == "reply":
            if pending.on_reply is not None:
                pending.on_reply(body)
            pending.future.set_result((body, fds))
        elif pending.on_progress is not None and pending.on_progress(body) is False:
            pending.on_progress = None
            self.notify(cancel(call_id))

    def _start_handler(
        self, route: Route, args: tuple[Any, ...], kwargs: dict[str, Any], call_id: int, fds: list[int]
    ) -> None:
        call = Call(call_id, fds, lambda progress: self._post("progress", call_id, progress))

        async def handle() -> None:
            try:
                reply = route.handler(call, *args, **kwargs) if route.takes_call else route.handler(*args, **kwargs)
                kind, body = "reply", await reply if inspect.isawaitable(reply) else reply
            except (TierdError, OSError) as error:
                kind, body = "error", ErrorReply.from_error(error)
            if call_id in handling:  # otherwise the id may belong to a call of the next process
                self._post(kind, call_id, body, call.reply_fds)

        def finish(task: asyncio.Task[None]) -> None:
            handling.pop(call_id, None)
            self._tasks.discard(task)
            if not task.cancelled():
                task.result()

        handling, task = self._handling, asyncio.create_task(handle())
        handling[call_id] = call, task
        self._tasks.add(task)
        task.add_done_callback(finish)

    def _mark_cancelled(self, call_id: int) -> None:
        if call_id in self._handling:
            self._handling[call_id][0].cancelled = True

    def cancel_handler(self, call_id: int) -> None:
        """Cancel the task that is handling a call, if there is one. No reply is sent."""
        if call_id in self._handling:
            self._handling[call_id][1].cancel()

    def stop_serving(self) -> None:
        """Reject further requests, and cancel all running handlers except the one that calls this method."""
        self._routes = {kind: route for kind, route in self._routes.items() if route.is_notice}
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()

    def connection_lost(self) -> None:
        """Fail all outgoing calls. Running handlers finish, but their replies are discarded."""
        self._handling.clear()  # running handlers keep this table, while the next connection gets a new one
        self._handling = {}
        for pending in self._pending.values():
            if not pending.future.done():
                pending.future.set_exception(self._unavailable(f"{self._peer_name} exited before it replied"))


def _close_all(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)


def pack(kind: str, call_id: int, body: Any) -> bytes:
    """Serialize an envelope. *call_id* is 0 for a notification."""
    return _RELEASE + pickle.dumps((kind, call_id, body))


def unpack(raw: bytes) -> tuple[str, int, Any]:
    """Parse an envelope. Pickle assigns fields by position, so a message of another release raises BadMessage."""
    if not raw.startswith(_RELEASE):
        raise BadMessage("tierd was upgraded while this daemon was running; restart the daemon")
    kind, call_id, body = pickle.loads(memoryview(raw)[len(_RELEASE) :])  # noqa: S301
    return kind, call_id, body
