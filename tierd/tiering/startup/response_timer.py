"""Tells a slow startup from an unresponsive bucket."""

from tierd.base.clock import Clock


class ResponseTimer:
    """Measures the time since the bucket last responded. Threads reset it and the event loop reads it."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.reset()

    def reset(self) -> None:
        self.responded_ms = self.clock.monotonic_ms()

    @property
    def elapsed_ms(self) -> int:
        return self.clock.monotonic_ms() - self.responded_ms
