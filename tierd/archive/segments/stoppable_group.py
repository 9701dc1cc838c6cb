"""A task group whose running tasks stop at their next read once the command has failed or was interrupted."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from tierd.base.errors import RemoteUnavailable
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.remote.wrappers.read_only import ReadOnlyStore


@contextmanager
def stoppable_group(bucket: Bucket, max_running: int | None = None) -> Iterator[tuple[Bucket, TaskGroup]]:
    """Yield a read-only view of *bucket* and a group for the tasks that use it.

    A group waits for its running tasks, each of which may have a whole segment to download. After an error in the
    block, the view therefore refuses further reads. Ctrl-C also closes the store, which ends its retries.
    """
    store = _StoppableStore(bucket.store)
    with bucket.transfers.group(max_running=max_running) as group:
        try:
            yield replace(bucket, store=store), group
        except BaseException as error:
            store.is_stopped = True
            if isinstance(error, KeyboardInterrupt):
                bucket.store.close()
            raise


class _StoppableStore(ReadOnlyStore):
    is_stopped = False

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        self._check(key)
        return self.plain.get(key, start, stop, if_match=if_match)

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        self._check(key)
        return self.plain.pieces(key, start, stop, use, if_match=if_match)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        self._check(key)
        return self.plain.get_with_info(key)

    def _check(self, key: str) -> None:
        if self.is_stopped:
            raise RemoteUnavailable(f"{key}: the download was cancelled")
