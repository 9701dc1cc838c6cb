"""The mapping between keys and file paths in a `file:` bucket (LAYOUT.md, "Directory buckets").

The components of a key are used unchanged as folder and file names, so a plain copy of an S3 bucket can be opened. A
component longer than 240 bytes is split into pieces of 240 bytes. Each piece but the last becomes a folder whose name
ends in "~".
"""

import os
from collections.abc import Iterator
from pathlib import Path

from tierd.base.files import path_exists
from tierd.remote.errors import RequestRefused

NAME_PIECE_BYTES = 240
CONTINUATION_MARK = "~"
META_FOLDER = ".tierd-meta"
_SKIPPED = frozenset({META_FOLDER, "lost+found", ".snapshot", ".snapshots", ".zfs"})
"""Top-level folders without objects: tierd's own, and those that file systems create at a mount point."""
_NAME_MAX_BYTES = 255
_CUT_BYTES = NAME_PIECE_BYTES + len(CONTINUATION_MARK)


def path_parts(key: str) -> list[str]:
    """Return the path components of *key*. Raise RequestRefused if the key cannot be stored as a file."""
    parts = key.split("/")
    if parts[0] == META_FOLDER or any(_is_invalid_name(part) for part in parts):
        raise RequestRefused(key, "InvalidKey", 'not a valid file name: empty, ".", "..", ends in "~", or reserved')
    return [piece for part in parts for piece in _split_name(part)]


def locate(root: Path, key: str) -> Path:
    """Return the path of *key*. Raise RequestRefused or OSError.

    A long component is split, unless it exists only unsplit, as in a plain copy of an S3 bucket.
    """
    parts = path_parts(key)
    if len(parts) == key.count("/") + 1:
        return root.joinpath(*parts)
    for part in key.split("/"):
        cut = root.joinpath(*_split_name(part))
        may_be_uncut = NAME_PIECE_BYTES < len(os.fsencode(part)) <= _NAME_MAX_BYTES
        root = root / part if may_be_uncut and not path_exists(cut) and path_exists(root / part) else cut
    return root


def _is_invalid_name(part: str) -> bool:
    return part in ("", ".", "..") or part.endswith(CONTINUATION_MARK) or "\0" in part


def _split_name(part: str) -> Iterator[str]:
    raw = os.fsencode(part)
    while len(raw) > NAME_PIECE_BYTES:
        yield os.fsdecode(raw[:NAME_PIECE_BYTES]) + CONTINUATION_MARK
        raw = raw[NAME_PIECE_BYTES:]
    yield os.fsdecode(raw)


def list_children(folder: str, *, top: bool, prefix: str = "") -> list[tuple[str, str]]:
    """Return (name, path) of the entries in *folder*, in key order, or [] if the folder does not exist.

    Folder names end in "/", and split names are rejoined. *top* is true for the bucket's root, where reserved folders
    are skipped. Entries whose names do not start with *prefix* may be omitted.
    """
    try:
        with os.scandir(folder) as entries:
            listed = [
                (entry.name, entry.is_dir(), entry.path)
                for entry in entries
                if entry.name.startswith(prefix) or entry.name.endswith(CONTINUATION_MARK)
                if not top or entry.name not in _SKIPPED
            ]
    except FileNotFoundError, NotADirectoryError:
        return []
    named: list[tuple[str, str]] = []
    for name, is_folder, path in listed:
        if not name.endswith(CONTINUATION_MARK):
            named.append((name + "/" if is_folder else name, path))
        elif is_folder and len(os.fsencode(name)) == _CUT_BYTES:
            start = os.fsencode(name)[:NAME_PIECE_BYTES]
            named += ((os.fsdecode(start + os.fsencode(rest)), at) for rest, at in list_children(path, top=False))
    return sorted(named)
