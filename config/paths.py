"""Resolves local paths, and splits lists of paths."""

import os
import re
from pathlib import Path
from typing import Final

from tierd.config.spelling import is_array, parse_list

URL_SCHEME: Final = re.compile(r"[a-z][a-z0-9+.-]{0,30}://|file:|s3:", re.IGNORECASE)


def absolute(path: Path, base: Path) -> Path:
    """Expand `~`, resolve *path* against *base* and remove `.` and `..`, without following symbolic links."""
    return Path(os.path.normpath(base / os.path.expanduser(path)))


def parse_path(text: str, base: Path) -> Path:
    """Return *text* as a path with `~` expanded. Raise ValueError, unless a file of that name exists in *base*."""
    if not text:
        raise ValueError("the path is empty; is a variable not set? Write . for the current directory")
    if "\0" in text:
        raise ValueError("the path contains a NUL character")
    expanded = os.path.expanduser(text)
    if not os.path.lexists(base / text):
        if scheme := URL_SCHEME.match(text):  # it would be a valid relative path, such as `s3:/bucket`
            remedy = "omit the prefix" if scheme[0].lower().startswith("file:") else "only the bucket is given as a URL"
            raise ValueError(f"it takes a local path, not a URL ({scheme[0]}...); {remedy}")
        if expanded.startswith("~"):
            raise ValueError("cannot expand ~: no such user; write the full path")
    return Path(expanded)


def split_paths(text: str, base: Path) -> list[str]:
    """Split `a,b` or `["a", "b"]` into paths. Raise ValueError for a malformed array.

    A comma may also be part of a name. The text is one path if that name exists, relative to *base*, or if splitting
    it would mix absolute and relative paths.
    """
    if not ("," in text or is_array(text, patterns=True)) or _is_in_use(text, base):
        return [text]
    paths = parse_list(text)
    if is_array(text) or len({path.startswith(("/", "~")) for path in paths}) == 1:
        return paths
    return [text]


def _is_in_use(text: str, base: Path) -> bool:
    """Whether the path exists up to its last name with a comma, or has a state directory in the default place."""
    if "\0" in text:
        return False
    end = text.find("/", text.rfind(",")) if "," in text else -1
    head, whole = (absolute(Path(part), base) for part in (text if end < 0 else text[:end], text))
    return os.path.lexists(head) or os.path.lexists(f"{whole}.tierd")
