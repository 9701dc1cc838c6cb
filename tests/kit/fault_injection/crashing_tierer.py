"""The real tierer process, modified to kill itself before or after its n-th write to the bucket.

Run it with `python -m` and `[--dies before:3] --unless FILE --fd N`. It exits at once if FILE exists, which models a
machine without power.
"""

import argparse
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tierd.daemon.tierer import process
from tierd.daemon.tierer.own import assemble_own_mode
from tierd.remote.store import DeleteOutcome, ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket, open_store


class CrashingStore:
    """An ObjectStore that kills the process at write number *last*: before it, or after it but before it returns."""

    def __init__(self, store: ObjectStore, last: int, *, after: bool) -> None:
        self._store = store
        self._last = last
        self._after = after
        self._lock = threading.Lock()
        self._count = 0

    def put(self, key: str, data: Any, **how: Any) -> ObjectInfo:
        return self._change(lambda: self._store.put(key, data, **how))

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        return self._change(lambda: self._store.delete(keys))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def _change[Result](self, work: Callable[[], Result]) -> Result:
        with self._lock:
            self._count += 1
            if self._count < self._last:
                return work()
            if self._after:
                work()
            os.kill(os.getpid(), signal.SIGKILL)
            raise AssertionError("still here")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--fd", type=int, required=True)
    parser.add_argument("--unless", type=Path, required=True)
    parser.add_argument("--dies")
    parser.add_argument("--log-level", default="INFO")
    parser.add_argument("--log-format")
    arguments = parser.parse_args()
    if arguments.unless.exists():
        sys.exit(0)
    logging.basicConfig(level=arguments.log_level.upper(), stream=sys.stderr)
    if arguments.dies is not None:
        when, _, last = arguments.dies.partition(":")

        def open_crashing_store(*of: Any, **how: Any) -> Bucket:
            bucket = open_store(*of, **how)
            store: Any = CrashingStore(bucket.store, int(last), after=when == "after")
            return Bucket(store, bucket.keys, bucket.url)

        vars(process)["open_store"] = open_crashing_store
    process.main(arguments.fd, assemble_own_mode)


if __name__ == "__main__":
    main()
