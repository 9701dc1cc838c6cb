"""Detects and logs event loop stalls, during which no request is served and nothing on the loop can report it.

A thread checks that a timer on the loop has run recently. If the thread itself ran late, the whole process was not
scheduled, and that is logged instead.
"""

import asyncio
import logging
import sys
import threading
import traceback
from typing import Final

from tierd.base.clock import Clock

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 1.0
_THRESHOLD_MS: Final = 5_000
_FRAMES: Final = 4


class EventLoopStallDetector:
    """A monitor thread that logs when the event loop is blocked. Call `start` and `stop` on the monitored loop."""

    def __init__(self, clock: Clock, *, interval_s: float = _INTERVAL_S, threshold_ms: int = _THRESHOLD_MS) -> None:
        self._clock = clock
        self._interval_s = interval_s
        self._threshold_ms = threshold_ms
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._tick_ms = clock.monotonic_ms()
        self._stopped = threading.Event()
        self._timer = self._loop.call_soon(self._tick)
        self._thread = threading.Thread(target=self._run, name="stall-detector", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._timer.cancel()
        self._thread.join()

    def _tick(self) -> None:
        self._tick_ms = self._clock.monotonic_ms()
        self._timer = self._loop.call_later(self._interval_s, self._tick)

    def _run(self) -> None:
        stalled_since_ms: int | None = None
        checked_ms = self._clock.monotonic_ms()
        while not self._stopped.wait(self._interval_s):
            now_ms, tick_ms = self._clock.monotonic_ms(), self._tick_ms
            elapsed_ms, checked_ms = now_ms - checked_ms, now_ms
            if elapsed_ms >= self._threshold_ms:
                log.warning("the process was not scheduled on a CPU", extra={"for_ms": elapsed_ms})
                continue  # the loop was not scheduled either
            if stalled_since_ms is None and now_ms - tick_ms >= self._threshold_ms:
                stalled_since_ms = tick_ms
                fields = {"for_ms": now_ms - tick_ms, "at": self._loop_stack()}
                log.warning("event loop stalled: no requests are being served", extra=fields)
            elif stalled_since_ms is not None and tick_ms != stalled_since_ms:
                log.warning("event loop resumed", extra={"stood_ms": tick_ms - stalled_since_ms})
                stalled_since_ms = None

    def _loop_stack(self) -> str:
        """Return the loop thread's stack, innermost frame first."""
        frame = sys._current_frames().get(self._loop_thread)
        steps = [] if frame is None else traceback.extract_stack(frame)[-_FRAMES:]
        return ", ".join(f"{step.name} ({step.filename.rpartition('/')[2]}:{step.lineno})" for step in reversed(steps))
