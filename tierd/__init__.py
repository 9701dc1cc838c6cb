"""tierd stores Kafka-format logs on local disk and uploads them to S3-compatible storage."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tierd.api import open_archive as open_archive

__version__ = "0.4.0"


def __getattr__(name: str) -> Any:
    """Import `open_archive` on first use, so that the commands and processes that do not need it start faster."""
    if name != "open_archive":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from tierd.api import open_archive

    return open_archive


def __dir__() -> list[str]:
    """List `open_archive` before its first use, and leave out what this module imports for itself."""
    return sorted({*globals(), "open_archive"} - {"Any", "TYPE_CHECKING"})
