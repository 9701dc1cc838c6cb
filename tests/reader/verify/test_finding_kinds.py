"""Findings have a kind, so that no repair depends on their wording."""

import json

from tierd.base.ids import Uuid
from tierd.reader.verify.checkpoint import load_checkpoint, save_checkpoint
from tierd.reader.verify.findings import Finding, FindingKind, Verdict, range_verdicts
from tierd.remote.format.heads import LossMap
from tierd.storage.fs.posix_disk import PosixDisk

UNINDEXED_IN_0_2_0 = (
    "a transaction of producer 7 was aborted, but no transaction index lists it, so readers take its records as "
    "committed; run `tierd verify --deep --heal`"
)


def test_range_has_the_kinds_of_its_findings():
    findings = [
        Finding(Verdict.FAILURE, 0, 10, "any text", kind=FindingKind.UNINDEXED_TRANSACTION),
        Finding(Verdict.FAILURE, 5, 10, UNINDEXED_IN_0_2_0),
    ]
    assert [(item.start, item.kinds) for item in range_verdicts([(0, 20)], findings, LossMap())] == [
        (0, (FindingKind.UNINDEXED_TRANSACTION,)),
        (5, (FindingKind.UNINDEXED_TRANSACTION, FindingKind.OTHER)),
        (10, ()),
    ]


def test_checkpoint_of_an_earlier_release_gets_kinds_and_keeps_them(tmp_path):
    partition = {"topic": "t", "topic_id": str(Uuid(bytes(range(16)))), "partition": 0}
    failed = {"verdict": "FAILURE", "start": 0, "stop": 5}
    counts = {"log_start": 0, "copied_to": 5, "segments": 1, "looked_into": 1}
    old = {
        "version": 1,
        "url": "file:/bucket",
        "deep": True,
        "percent": 100,
        "reports": [partition | counts | {"ranges": [failed | {"reasons": [UNINDEXED_IN_0_2_0, "gone"]}]}],
        "cursor": partition | {"offset": 5, "findings": [failed | {"reason": UNINDEXED_IN_0_2_0}]},
    }
    path = tmp_path / "checkpoint.json"
    path.write_text(json.dumps(old))
    for _ in range(2):
        checkpoint = load_checkpoint(path)
        assert checkpoint.reports[0].ranges[0].kinds == (FindingKind.UNINDEXED_TRANSACTION, FindingKind.OTHER)
        assert checkpoint.cursor.findings[0].kind is FindingKind.UNINDEXED_TRANSACTION
        save_checkpoint(PosixDisk(), path, checkpoint)
