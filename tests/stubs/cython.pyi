"""For mypy. Cython's own hints leave decorators untyped, and take a view such as `int[::1]` for a number."""

import builtins
from collections.abc import Callable
from typing import Any

Py_ssize_t = builtins.int
compiled: bool

class _Marker:
    def __call__[T](self, decorated: T, /) -> T: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *error: object) -> None: ...

cclass: _Marker
cfunc: _Marker
final: _Marker
inline: _Marker
nogil: _Marker
with_gil: _Marker

def declare[T](kind: object, value: T, /) -> T: ...
def exceptval[T](value: object = ..., /, *, check: bool = ...) -> Callable[[T], T]: ...
def __getattr__(name: str) -> Any: ...
