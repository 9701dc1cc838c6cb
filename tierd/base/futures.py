"""Helpers for futures whose callers may be gone."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import asyncio


class Future(Protocol):
    def cancelled(self) -> bool: ...

    def exception(self) -> BaseException | None: ...


def consume_exception(done: Future) -> None:
    """Keep asyncio from reporting the error of *done* as never retrieved. A caller that awaits it still gets it."""
    if not done.cancelled():
        done.exception()


def shield[T](inner: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of *inner*, which continues if that future is cancelled.

    Its error is then dropped. `asyncio.shield` would pass it to the loop's exception handler, which ends the process.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def forward(_: object) -> None:
        if outer.cancelled():
            consume_exception(inner)
        elif inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    def detach(_: object) -> None:
        if not inner.done():  # any number of cancelled callers leave one callback
            inner.remove_done_callback(forward)
            inner.remove_done_callback(consume_exception)
            inner.add_done_callback(consume_exception)

    inner.add_done_callback(forward)
    outer.add_done_callback(detach)
    return outer
