"""Collects the reasons for which a recovery is refused, so that the operator learns all of them from one attempt."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from tierd.base.errors import StartRefused, TierdError


class Refusals:
    def __init__(self, errors: Iterable[TierdError] = ()) -> None:
        self.errors = list(errors)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Continue after the block if it raises StartRefused."""
        try:
            yield
        except StartRefused as error:
            self.errors.append(error)

    def join(self) -> TierdError:
        """Return the first error, whose type decides the exit code, with the lines of the others added."""
        first, *others = self.errors
        if others:
            first.args = ("\n".join(map(str, self.errors)),)
        return first

    def raise_all(self) -> None:
        if self.errors:
            raise self.join()
