"""An adopted directory that has lost records: the rest is archived and readable, and the loss is reported."""

import json
import os
import struct

import pytest

from kit.builders.kafka_log_dirs import ImportHarness, expected, records_in, v0, write_partition, write_segment
from kit.harnesses.cli import tierd
from kit.servers.daemon import running

pytestmark = pytest.mark.e2e


def test_intact_records_are_restored_and_lost_ones_fail_verification(tmp_path, capsys):
    importing = ImportHarness(capsys, tmp_path)
    write_segment(write_partition(importing.source, "end-0", [0, 10, 20, 30]), 20, range(20, 25))
    # Format v0 has no time index, so only the offset index proves this truncation.
    middle, message_bytes = write_partition(importing.source, "middle-0", [0, 10, 20, 30], v0), len(v0([10]))
    os.truncate(middle / f"{10:020}.log", 4 * message_bytes)
    (middle / f"{10:020}.index").write_bytes(struct.pack(">ii", 8, 8 * message_bytes))
    (importing.source / "recovery-point-offset-checkpoint").write_text("0\n2\nend 0 30\nmiddle 0 30\n")

    with running(importing.source, importing.remote) as daemon:
        for command in (("copy", "--wait", "--roll"), ("evict",)):
            assert tierd(capsys, *command, *daemon.location_args).code == 3  # the losses are not accepted
        assert daemon.stop() == 0

    report = json.loads(importing.verify("--json").out)
    failures = {
        row["topic"]: [(checked["start"], checked["stop"]) for checked in row["ranges"] if checked["verdict"] != "OK"]
        for row in report["partitions"]
        if row["verdict"] == "FAILURE"
    }
    assert failures == {"end": [(25, 30)], "middle": [(14, 20)]}
    assert tierd(capsys, "restore", "--remote", importing.remote, "--to", tmp_path / "to").code == 1
    for name, offsets in (("end-0", range(25)), ("middle-0", [*range(14), *range(20, 30)])):
        logs = sorted((tmp_path / "to" / name).glob("*.log"))
        assert records_in(b"".join(path.read_bytes() for path in logs)) == expected(offsets)
