import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_TEST = re.compile(r"`([\w/]+\.py)::(test_\w+)`")


def test_every_failure_mode_names_existing_tests():
    lines = (ROOT / "tests" / "FAILURE-MODES.md").read_text().splitlines()
    _header, *rows = [line for line in lines if line.startswith("| ")]
    assert len(rows) >= 54
    for row in rows:
        tests = _TEST.findall(row)
        assert tests, f"no test in: {row}"
        for file, name in tests:
            assert re.search(rf"def {name}\b", (ROOT / file).read_text()), f"{file}::{name}"
