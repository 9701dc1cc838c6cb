"""`tierd.reader` never writes to a bucket. import-linter cannot check this, because a store reads and writes."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
STORE_WRITES = {"put", "delete", "begin_upload", "abort_upload"}
OPENS_WRITABLE = {"open_store", "backend_of", "as_versioned_store", "as_glacier_store"}


def parse(directory):
    return {path: ast.parse(path.read_text()) for path in sorted((ROOT / directory).rglob("*.py"))}


def find_writes(tree, writers):
    """Yield the calls that write to a store, directly or through a document codec or one of *writers*."""
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        receiver, _, name = ast.unparse(call.func).rpartition(".")
        operands = (receiver, *map(ast.unparse, call.args[:1]))
        is_write = name in STORE_WRITES and any(text.endswith(("store", "plain")) for text in operands)
        if is_write or name in writers or any(keyword.arg == "writable" for keyword in call.keywords):
            yield ast.unparse(call)


@pytest.fixture(scope="module")
def writers():
    """The public functions of `tierd.remote` that write, or that return a store that can."""
    functions = [node for tree in parse("remote").values() for node in tree.body if isinstance(node, ast.FunctionDef)]
    found = set()
    while more := {node.name for node in functions if node.name not in found and any(find_writes(node, found))}:
        found |= more
    return {name for name in found if not name.startswith("_")} | OPENS_WRITABLE


def test_archive_package_has_no_write(writers):
    assert [
        (path.name, call) for path, tree in parse("tierd/reader").items() for call in find_writes(tree, writers)
    ] == []


@pytest.mark.parametrize(
    "source",
    [
        "self._bucket.store.delete(keys)",
        "HEAD.put(store, key, head)",
        "put_node(store, keys, report)",
        "open_bucket(url, settings, disk, clock, writable=True)",
    ],
)
def test_write_is_detected(writers, source):
    assert list(find_writes(ast.parse(source), writers)) == [source]
