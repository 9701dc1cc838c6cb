"""Every file that a real Kafka wrote is parsed and encoded back to the same bytes."""

from pathlib import Path

import pytest

from kit.checkers.file_formats import FORMATS, Format, base_of
from kit.golden import golden
from tierd.base.errors import CorruptFile

BROKEN = {
    "rd-bad-index-0/00000000000000000035.index": "byte 0: .* is invalid for base offset 35",
    "rd-bad-index-size-0/00000000000000000035.index": "byte 32: 3 stray bytes",
    "rd-bad-snapshot-0/00000000000000000195.snapshot": "byte 2: the CRC does not match",
}
"""The corrupted files in `damaged` and their errors. `repaired` still has the two indexes."""

SEEN = {
    "log": 461,
    "offset index": 629,
    "time index": 632,
    "producer snapshot": 594,
    "transaction index": 58,
    "leader epochs": 118,
    "checkpoint": 28,
    "partition metadata": 117,
    "meta.properties": 7,
    "clean shutdown": 3,
}
"""The number of intact files in the recordings, to ensure that none is skipped."""


def _files(ending: str) -> list[Path]:
    roots = [
        golden("kafka") / name for name in ("clean", "final", "killed", "recovered", "repaired", "damaged", "live")
    ]
    roots += sorted(golden("aiven").glob("local-*"))
    return sorted(path for root in roots for path in root.rglob(f"*{ending}"))


@pytest.mark.parametrize("kind", FORMATS, ids=str)
def test_recorded_files_round_trip(kind: Format) -> None:
    seen = 0
    for path in _files(kind.suffix):
        recording = path.parent.parent.name
        if f"{path.parent.name}/{path.name}" in BROKEN or (kind.name == "log" and recording in ("damaged", "live")):
            continue
        raw = path.read_bytes()
        assert kind.round_trip(raw, base_of(path.name)) == raw, path
        seen += 1
    assert seen == SEEN[kind.name]


@pytest.mark.parametrize("file", BROKEN)
def test_corrupt_files_report_position_and_reason(file: str) -> None:
    path = golden("kafka") / "damaged" / file
    kind = next(kind for kind in FORMATS if path.name.endswith(kind.suffix))
    with pytest.raises(CorruptFile, match=BROKEN[file]):
        kind.round_trip(path.read_bytes(), base_of(path.name))
