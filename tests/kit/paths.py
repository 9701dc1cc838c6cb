"""Locations in the repository, for kit modules at any depth."""

from pathlib import Path

KIT = Path(__file__).resolve().parent
TESTS = KIT.parent
REPOSITORY = TESTS.parent


def list_sources() -> list[Path]:
    """Return the modules of the product. `rglob` does not follow the links in `tierd/` to the other packages."""
    return [path for name in ("tierd", "config", "remote", "storage") for path in (REPOSITORY / name).rglob("*.py")]
