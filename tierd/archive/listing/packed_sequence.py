"""A long sequence that takes little memory, because its items are encoded and compressed in blocks."""

import marshal
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, overload

import zstandard

_CACHED_BLOCKS = 16

BlockReader = Callable[[], bytes]


def _keep_in_memory(raw: bytes) -> BlockReader:
    return partial(zstandard.decompress, zstandard.compress(raw, 1))


class BlockStore:
    """Stores the blocks of any number of sequences with *put*, and caches those that were read last. Thread-safe."""

    def __init__(self, put: Callable[[bytes], BlockReader] = _keep_in_memory) -> None:
        self._put = put
        self.load = lru_cache(_CACHED_BLOCKS)(_load_block)

    def save(self, values: list[Any]) -> BlockReader:
        return self._put(marshal.dumps(values))


def _load_block(read: BlockReader) -> list[Any]:
    values: list[Any] = marshal.loads(read())  # noqa: S302 - this process has written them
    return values


class PackedSequence[T](Sequence[T]):
    """Each access decodes a new copy of the item. Once it is complete, any thread may read it.

    *encode* must return built-in types. The first blocks, up to *plain_items* in all, are kept as they are.
    """

    def __init__(
        self, store: BlockStore, encode: Callable[[T], Any], decode: Callable[[Any], T], *, plain_items: int = 0
    ) -> None:
        self._store, self._encode, self._decode, self._plain_items = store, encode, decode, plain_items
        self._blocks: list[Sequence[T] | BlockReader] = []
        self._starts = [0]
        """The index of each block's first item, and then the length."""

    def add_block(self, items: Sequence[T]) -> None:
        if items:
            length = len(self) + len(items)
            is_plain = length <= self._plain_items
            self._blocks.append(items if is_plain else self._store.save([*map(self._encode, items)]))
            self._starts.append(length)

    def __len__(self) -> int:
        return self._starts[-1]

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...
    def __getitem__(self, index: int | slice) -> T | Sequence[T]:
        found = range(len(self))[index]
        return next(self.read(found, found + 1)) if isinstance(found, int) else [self[at] for at in found]

    def __iter__(self) -> Iterator[T]:
        return self.read(0, len(self))

    def read(self, start: int, stop: int) -> Iterator[T]:
        """Yield the items at the indexes [start, stop), without a list of them."""
        for number in range(bisect_right(self._starts, start) - 1, len(self._blocks)):
            block, first = self._blocks[number], self._starts[number]
            if first >= stop:
                return
            part = slice(max(0, start - first), stop - first)
            yield from map(self._decode, self._store.load(block)[part]) if callable(block) else block[part]
