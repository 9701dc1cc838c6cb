"""A done callback for futures whose callers may be gone."""

from typing import Protocol


class Future(Protocol):
    def cancelled(self) -> bool: ...

    def exception(self) -> BaseException | None: ...


def consume_exception(done: Future) -> None:
    """Keep asyncio from reporting the error of *done* as never retrieved. A caller that awaits it still gets it."""
    if not done.cancelled():
        done.exception()
