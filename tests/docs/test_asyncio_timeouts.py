"""A source rule that the linters do not check."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("tierd", "storage", "remote", "config", "bench", "docs", ".ci")


def test_source_uses_asyncio_timeout_instead_of_wait_for():
    """In Python 3.11, `asyncio.wait_for` loses a cancellation that coincides with the result."""
    code = {path: path.read_text() for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")}
    assert any("asyncio.timeout(" in text for text in code.values())
    assert [path for path, text in code.items() if re.search(r"asyncio(\.| import .*)wait_for\b", text)] == []
