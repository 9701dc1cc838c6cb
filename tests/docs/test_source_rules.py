"""A source rule that the linters do not check."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_IGNORES_ERRORS = r"(?<!entry)\.(exists|is_dir|is_file)\(\)|(?<!sources)\.r?glob\("


def test_source_does_not_take_an_unreadable_file_for_a_missing_one():
    """Use `tierd.base.files`. An `entry` comes from `os.scandir`, and its methods raise. `sources` has the C files."""
    files = [path for folder in ("tierd", "storage", "remote", "config") for path in (ROOT / folder).rglob("*.py")]
    assert len(files) > 100
    assert [path for path in files if re.search(_IGNORES_ERRORS, path.read_text())] == []
