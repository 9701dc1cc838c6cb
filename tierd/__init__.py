"""tierd stores Kafka-format logs on local disk and uploads them to S3-compatible storage."""

import os
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tierd.api import open_archive as open_archive

__version__ = "0.4.0"

# Python would load a compiled module even if it is disabled, or in a checkout older than its source.
if os.environ.get("TIERD_NO_EXTENSIONS") or os.path.exists(os.path.join(os.path.dirname(__file__), "..", ".git")):
    from tierd.native import SourceFinder

    sys.meta_path.insert(0, SourceFinder)


def __getattr__(name: str) -> Any:
    """Import `open_archive` on first use, so that the commands and processes that do not need it start faster."""
    if name != "open_archive":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from tierd.api import open_archive

    return open_archive


def __dir__() -> list[str]:
    """List `open_archive` before its first use, and leave out what this module imports for itself."""
    return sorted({*globals(), "open_archive"} - {"Any", "SourceFinder", "TYPE_CHECKING", "native", "os", "sys"})
