"""A source rule that the linters do not check."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_source_does_not_take_an_unreadable_file_for_a_missing_one():
    """Use `tierd.base.files`. An `entry` comes from `os.scandir`, and its methods raise."""
    files = [path for folder in ("tierd", "storage", "remote", "config") for path in (ROOT / folder).rglob("*.py")]
    assert len(files) > 100
    assert [path for path in files if re.search(r"(?<!entry)\.(exists|is_dir|is_file)\(\)", path.read_text())] == []
