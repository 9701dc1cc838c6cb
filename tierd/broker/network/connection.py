"""One client connection: receives frames, handles one request at a time in order, and sends the responses.

Backpressure: nothing more is read from a client while its request is in progress, its response is not fully sent, or
the request memory pool is exhausted. An idle connection costs a table entry and a few KiB, and has no timer or task.

A request that only waits for the disk or the bucket is *pipelined*: later requests are handled meanwhile, so that they
share its commit or upload, and their responses queue behind it.
"""

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any, Protocol

from tierd.base.session import Session
from tierd.broker.network.receiver import Receiver, ReceiveResult, RequestMemoryPool
from tierd.broker.network.sender import ReadFailed, Reply, Sender, SendResult, release
from tierd.protocol.codes import ApiKey, BadFrame
from tierd.protocol.produce import ProduceTemplateCache

log = logging.getLogger(__name__)

HandlerResult = Reply | Coroutine[Any, Any, Reply | None] | None
"""A response, a coroutine that produces one, or None for no response (Produce with acks=0)."""
FRAMES_PER_YIELD = 64
RECEIVES_PER_YIELD = 4
MAX_PIPELINED_ROWS = 4096
"""Limits the memory of a connection's queued responses. A row is one partition's entry, or as many bytes as one has."""
_ROW_BYTES = 64
_LIMITED_BUFFER_BYTES = 100 * 1024


class Sock(Protocol):
    """The socket methods that a connection uses directly."""

    def fileno(self) -> int: ...
    def recv(self, size: int, flags: int, /) -> bytes: ...
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...
    def close(self) -> None: ...


class ConnectionHost(Protocol):
    """The interface through which a connection calls the server that owns it."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...
    @property
    def readers(self) -> Executor:
        """Threads that read data which is not in the page cache."""

    @property
    def memory_pool(self) -> RequestMemoryPool[Connection]: ...

    def memory_exhausted(self) -> None:
        """A connection is waiting for request memory. Its `resume_reading` is called when the memory is granted."""

    def memory_released(self) -> None:
        """Request memory was freed, so waiting connections may continue."""

    def bad_request(self, connection: Connection, error: BadFrame) -> None:
        """The connection is being closed because of a malformed request."""

    def closed(self, connection: Connection) -> None: ...

    def read_failed(self, error: ReadFailed) -> None:
        """A local file could not be read while it was being sent. The connection is being closed."""


@dataclass(slots=True)
class SweepState:
    """Per-connection state for the server's periodic check for idle and slow clients. Times are monotonic, and None
    before the first check."""

    first_seen_ms: int | None = None
    transferred_bytes: int = 0
    active_ms: int | None = None
    """The last sweep that saw any activity."""
    window_start_ms: int | None = None
    """Start of the window that measures the receive rate of a partial request; None if there is none."""
    window_start_bytes: int = 0
    """Bytes received at the start of that window."""
    api_key: int | None = None
    """Of the latest request; None before the first request after authentication."""
    quota_flags: int = 0
    """Bit flags of the quotas that applied when the client first sent a request that they cover."""
    request_task: object = None
    """The request task that the last sweep saw."""
    request_seen_ms: int = 0
    """The first sweep that saw that task."""


class FrameHandler(Protocol):
    """A callable that handles one request frame.

    The frame is valid only during the call. If the handler calls `hold_frame`, it stays valid until `release_frame` or
    the reply.
    """

    def __call__(self, frame: memoryview, connection: Connection) -> HandlerResult: ...


class FastPath(Protocol):
    """Serves a request that has the same shape as the previous one on its connection."""

    def answer(self, frame: memoryview, session: Session) -> Reply | None:
        """Return the response, or None if the request must take the normal path."""


class CloseQuietly(Exception):
    """Raised by a handler to close the connection without a response, as Kafka does when an acks=0 request fails."""


class Connection:
    """One client connection. It owns the socket and handles requests one at a time. Event loop thread only."""

    __slots__ = (
        "_close_when_sent",
        "_frame_held",
        "_host",
        "_next_rows",
        "_pause_s",
        "_pipeline",
        "_pipelined_rows",
        "_reading",
        "_reading_disk",
        "_sock",
        "_task",
        "_throttled",
        "_writing",
        "_yielded",
        "authenticated",
        "by_password",
        "fetch_fast_path",
        "incoming",
        "open",
        "outgoing",
        "peer",
        "produce_templates",
        "serve",
        "session",
        "sweep_state",
    )

    def __init__(
        self, sock: Sock, peer: str, session: Session, host: ConnectionHost, serve: FrameHandler, max_frame_bytes: int
    ) -> None:
        """*peer* is the client's address and port, for log lines."""
        self._sock = sock
        self.peer = peer
        self.session = session
        self._host = host
        self.serve = serve
        self.incoming, self.outgoing = self._create_streams(sock, max_frame_bytes)
        self._task: asyncio.Future[Reply | None] | None = None
        self._pipeline: deque[tuple[asyncio.Future[Reply | None], int]] | None = None
        """The responses that precede that of the request in progress, with their rows."""
        self._pipelined_rows = 0
        self._next_rows = 0
        """Above 0 if the coroutine that the handler is about to return is pipelined."""
        self._reading_disk = self._reading = self._writing = False
        self._yielded = self._close_when_sent = self._frame_held = False
        self._pause_s, self._throttled = 0.0, False
        self.open = True
        self.authenticated = True
        """False until SASL authentication succeeds, on listeners that require it."""
        self.by_password = False
        """Whether the client authenticated with a password stored in the registry."""
        self.produce_templates: ProduceTemplateCache | None = None
        """The layouts of this client's earlier Produce requests, for the fast path."""
        self.fetch_fast_path: FastPath | None = None
        """Set if the previous Fetch qualifies for the fast path."""
        self.sweep_state = SweepState()

    def _create_streams(self, sock: Any, max_frame_bytes: int) -> tuple[Receiver[Connection], Sender]:
        return Receiver(sock, max_frame_bytes, self._host.memory_pool, self), Sender(sock)

    def start(self) -> None:
        self._poll_read(True)
        self._schedule_buffered_read()

    @property
    def busy(self) -> bool:
        """Whether a request is in progress or a response is being sent. Pipelined ones count only after `finish`."""
        is_draining = self._close_when_sent and bool(self._pipeline)
        return self._task is not None or self._reading_disk or bool(self.outgoing.items) or is_draining

    @property
    def waiting(self) -> bool:
        """Whether a request is in progress or pipelined."""
        return self._task is not None or self._reading_disk or bool(self._pipeline)

    @property
    def request_task(self) -> asyncio.Task[Reply | None] | None:
        """The task that computes the next response; None if there is none or the connection is only throttled."""
        task = self._pipeline[0][0] if self._pipeline else None if self._throttled else self._task
        return task if isinstance(task, asyncio.Task) else None

    @property
    def request_api_key(self) -> int | None:
        """The API of `request_task`. Only a Produce request can hold up the pipeline."""
        return ApiKey.PRODUCE if self._pipeline else self.sweep_state.api_key

    @property
    def transferred_bytes(self) -> int:
        return self.incoming.received_bytes + self.outgoing.sent_bytes

    def fileno(self) -> int:
        return self._sock.fileno()

    def finish(self) -> None:
        """Close after the response to the current request, or immediately if there is none."""
        self._close_when_sent = True
        if not self.busy or (self._throttled and not self._pipeline):
            self.close()

    def close(self) -> None:
        """Close immediately, releasing queued slices and cancelling the request in progress."""
        if not self.open:
            return
        self.open = False
        self._poll_read(False)
        self._poll_write(False)
        if self._task is not None:
            self._task.cancel()
        for response, _ in self._pipeline or ():
            response.cancel()
        if not self._reading_disk:
            self.outgoing.drop()
        self._sock.close()
        self.incoming.frames.discard()
        self._host.closed(self)

    def pause(self, delay_s: float) -> None:
        """Throttle the client: after the current response, handle no request for this long."""
        self._pause_s = max(self._pause_s, delay_s)

    def resume_reading(self) -> None:
        """Resume reading the socket after memory has been granted for the request that is being received."""
        if self.open:
            self.incoming.resume()
            if not self.busy:
                self._poll_read(True)
                self._schedule_buffered_read()

    def limit_read_ahead(self) -> None:
        """Fix the socket's receive buffer at Kafka's default size, for a producer whose requests have many partitions.

        Java's producer sends its batches as soon as the socket takes them, and each occupies a full buffer until the
        response. With a large socket buffer, nearly empty batches use up its memory, and it can never fill them.
        """
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _LIMITED_BUFFER_BYTES)

    def pipeline_request(self, rows: int) -> None:
        """Go on to the next request, unless too many responses are queued.

        The request in progress must have no further effects, and its response must be bytes or None. A handler that
        calls this before it returns must return a coroutine.
        """
        if not self.open or self._pipelined_rows + rows > MAX_PIPELINED_ROWS:
            return
        if self._task is None:
            self._next_rows = rows
            return
        self._move_to_pipeline(self._task, rows)
        self.release_frame()
        self._host.loop.call_soon(self._continue_if_idle)

    def _move_to_pipeline(self, task: asyncio.Future[Reply | None], rows: int) -> None:
        self._pipeline = self._pipeline or deque()
        self._pipeline.append((task, rows))
        self._pipelined_rows += rows
        self._task, self._throttled, self._next_rows = None, False, 0

    def _continue_if_idle(self) -> None:
        if self.open and not self.busy:
            self._continue()

    def hold_frame(self) -> None:
        """Keep the current frame valid after the handler returns."""
        self._frame_held = True

    def release_frame(self) -> None:
        """End `hold_frame`: the handler no longer needs the frame."""
        self._frame_held = False
        self._update_reservation()

    def _update_reservation(self) -> None:
        if self.open and not self._frame_held and self.incoming.update_reservation():
            self._host.memory_released()

    def has_peer_closed(self) -> bool:
        """Detect a disconnect while the socket is not being read."""
        watched = self._reading and not self._host.memory_pool.is_waiting(self)
        return not watched and self.incoming.has_peer_closed(response_pending=self.waiting)

    def trim(self) -> None:
        """Free the receive buffer if it is empty."""
        if not self.busy and self.incoming.trim():
            self._host.memory_released()

    def _on_readable(self) -> None:
        if self._task is not None or self._reading_disk or self.outgoing.items or self._close_when_sent:
            self._check_for_eof()
            return
        if self._yielded:
            return  # Frames that were already received are still being handled.
        for _ in range(RECEIVES_PER_YIELD):
            result = self.incoming.receive()
            if result is not ReceiveResult.SOME and result is not ReceiveResult.FULL:
                self._handle_no_data(result)
                return
            self._advance()
            self._update_reservation()
            # A full buffer means that more data is waiting; read it without returning to the event loop.
            if result is ReceiveResult.SOME or self._yielded or not self.open or self.busy:
                return
        self._schedule_buffered_read()

    def _schedule_buffered_read(self) -> None:
        """Schedule a read of input that is buffered in user space (TLS), for which no socket event will fire."""
        if self.incoming.has_buffered_input:
            self._host.loop.call_soon(self._read_buffered)

    def _read_buffered(self) -> None:
        if self.open and self._reading and not self.busy:
            self._on_readable()

    def _handle_no_data(self, result: ReceiveResult) -> None:
        if result is ReceiveResult.END:
            self.close()
        elif result is ReceiveResult.MUST_SEND:
            self._poll_read(False)
            self._poll_write(True)
        elif result is not ReceiveResult.NOTHING:
            self._poll_read(result is ReceiveResult.AWAITING_REST)
            self._host.memory_exhausted()

    def _check_for_eof(self) -> None:
        """Handle readability during a request: close if the peer has disconnected, otherwise stop polling."""
        try:
            peeked = self._sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            peeked = b""
        if peeked:
            self._poll_read(False)
        else:
            self.close()

    def _advance(self) -> None:
        """Handle the buffered frames. An error that the client did not cause propagates to the event loop."""
        succeeded = False
        try:
            self._handle_frames()
            succeeded = True
        except BadFrame as error:
            self._host.bad_request(self, error)
        except CloseQuietly:
            pass
        except OSError as error:
            self._on_send_error(error)
        finally:
            if not succeeded:
                self.close()

    def _handle_frames(self) -> None:
        """Pass the buffered frames to the handler in order.

        Responses that are plain bytes are coalesced into one send.
        """
        ready: list[bytes] = []
        self._yielded = False
        try:
            for _ in range(FRAMES_PER_YIELD):
                if self._close_when_sent or self._pause_s:
                    return
                frame = self.incoming.frames.next_frame()
                if frame is None:
                    return
                response = self.serve(frame, self)
                if type(response) is bytes and not self._pipeline:
                    ready.append(response)
                elif response is not None and not self._start_response(response, ready):
                    return
            self._yielded = True
            self._host.loop.call_soon(self._resume_after_yield)
        finally:
            if ready:
                self._flush(ready)
            if self._close_when_sent:
                self.finish()
            elif self._pause_s and not self.busy:
                self._start_throttle()

    def _start_throttle(self) -> None:
        """Run the throttle delay as if it were a request without a response."""
        delay: Coroutine[Any, Any, Reply | None] = asyncio.sleep(self._pause_s)
        self._task = self._host.loop.create_task(delay)
        self._pause_s, self._throttled = 0.0, True
        self._task.add_done_callback(self._on_request_done)

    def _start_response(self, response: Reply | Coroutine[Any, Any, Reply | None], ready: list[bytes]) -> bool:
        """Send a response with records, or start a coroutine. Return False if later frames must wait for it."""
        if ready:
            self._flush(ready)
            ready.clear()
        if not isinstance(response, (bytes, list)):
            self._task = self._host.loop.create_task(response)
        elif self._pipeline:
            self._task = self._host.loop.create_future()
            self._task.set_result(response)
        else:
            state = self.outgoing.send(response)
            return (state is SendResult.DONE and not self._writing) or self._after_send(state)
        self._task.add_done_callback(self._on_request_done)
        if self._next_rows:
            self._move_to_pipeline(self._task, self._next_rows)
        return not self.busy

    def _flush(self, ready: list[bytes]) -> None:
        state = self.outgoing.send(ready[0] if len(ready) == 1 else b"".join(ready))
        if state is not SendResult.DONE:
            self._after_send(state)

    def _resume_after_yield(self) -> None:
        if self.open and not self.busy:
            self._advance()
            if self.open and not self._yielded:
                self._schedule_buffered_read()

    def _on_request_done(self, task: asyncio.Future[Reply | None]) -> None:
        """Send the responses that are ready and not behind a pipelined one, then continue."""
        ready: list[bytes] = []
        while self._pipeline and self._pipeline[0][0].done():
            response, rows = self._pipeline.popleft()
            self._pipelined_rows -= rows
            if response.cancelled() or response.exception() is not None:
                self._send(b"".join(ready) or None)  # before the failure closes the connection
                ready.clear()
            if isinstance(reply := self._take_result(response), bytes):
                ready.append(reply)
        self._send(b"".join(ready) or None)
        current = self._task
        if current is not None and current.done():
            if self._pipeline:
                self._queue_result(current)
                return
            self._task, self._throttled = None, False
            if self._frame_held:
                self.release_frame()
            self._send(self._take_result(current))
        self._continue_if_idle()

    def _queue_result(self, task: asyncio.Future[Reply | None]) -> None:
        """Pipeline a finished request. One that has failed or returns records blocks the connection instead."""
        if not task.cancelled() and task.exception() is None and not isinstance(reply := task.result(), list):
            self.pipeline_request(1 + len(reply or b"") // _ROW_BYTES)

    def _take_result(self, task: asyncio.Future[Reply | None]) -> Reply | None:
        """Return the response of a finished request, or close the connection if it has failed."""
        if not task.cancelled():
            error = task.exception()
            if error is None:
                return task.result()
            self._on_request_error(error)
        elif self.open:  # Not cancelled by `close`. No response will come, so the client must not wait for one.
            self._on_request_error(asyncio.CancelledError())
        return None

    def _send(self, reply: Reply | None) -> None:
        if not self.open:
            release(reply)
            return
        try:
            if reply is not None:
                self._after_send(self.outgoing.send(reply))
        except OSError as error:
            self._on_send_error(error)
            self.close()

    def _on_request_error(self, error: BaseException) -> None:
        self.close()
        if isinstance(error, BadFrame):
            self._host.bad_request(self, error)
        elif not isinstance(error, CloseQuietly):
            self._host.loop.call_exception_handler({"message": f"request of {self.peer} failed", "exception": error})

    def _on_writable(self) -> None:
        try:
            if self._after_send(self.outgoing.pump()):
                self._continue()
        except OSError as error:
            self._on_send_error(error)
            self.close()

    def _on_send_error(self, error: OSError) -> None:
        """Log a send failure: the peer has disconnected, or the file to be sent is unreadable."""
        if isinstance(error, ReadFailed):
            log.error("local read failed, connection closed", extra={"peer": self.peer, "why": str(error)})
            self._host.read_failed(error)
        else:
            log.debug("peer disconnected", extra={"peer": self.peer, "why": str(error)})

    def _continue(self) -> None:
        """Continue after a response was sent: handle the buffered frames, then resume reading."""
        if self._task is not None:
            return
        if self._close_when_sent:
            self.finish()
            return
        if self._pause_s:
            self._start_throttle()
            return
        self._advance()
        if self.open and not self.busy:
            self._poll_read(True)
            self._schedule_buffered_read()

    def _after_send(self, state: SendResult) -> bool:
        """Wait for writability or for a disk read, as *state* requires. Return True if everything was sent."""
        self._poll_write(state is SendResult.FULL)
        if state is SendResult.COLD:
            read = self.outgoing.next_cold_read()
            self._reading_disk = True
            future = self._host.loop.run_in_executor(self._host.readers, read.run)
            future.add_done_callback(lambda done: self._on_disk_read(done, lambda: self.outgoing.mark_resident(read)))
        return state is SendResult.DONE

    def _on_disk_read(self, done: Awaitable[None], accept: Callable[[], None]) -> None:
        assert isinstance(done, asyncio.Future)
        self._reading_disk = False
        error = None if done.cancelled() else done.exception()
        if not self.open:
            self.outgoing.drop()
            return
        if error is not None:
            self._on_send_error(error if isinstance(error, OSError) else OSError(str(error)))
            self.close()
            return
        accept()
        self._on_writable()

    def _poll_read(self, on: bool) -> None:
        if on is not self._reading:
            self._reading = on
            if on:
                self._host.loop.add_reader(self._sock.fileno(), self._on_readable)
            else:
                self._host.loop.remove_reader(self._sock.fileno())

    def _poll_write(self, on: bool) -> None:
        if on is not self._writing:
            self._writing = on
            if on:
                self._host.loop.add_writer(self._sock.fileno(), self._on_writable)
            else:
                self._host.loop.remove_writer(self._sock.fileno())
