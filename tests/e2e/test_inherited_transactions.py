"""A transaction whose end marker never reached the bucket does not block a restored or recovered log."""

from pathlib import Path

import pytest

from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import WITHOUT_WAL, running

pytestmark = pytest.mark.e2e


def test_open_transaction_is_aborted_after_restore_and_recovery(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    bucket = f"file:{tmp_path / 'bucket'}"
    with running(tmp_path / "lost", bucket, WITHOUT_WAL) as lost:
        daemon_ops.create(lost, "t", segment_bytes="1048576")
        producer = transactions.producer(lost.address, "one")
        transactions.write(producer, "t", [b"before"], commit=True)
        transactions.write(producer, "t", [bytes(700_000)] * 2, commit=True)
        daemon_ops.copy(lost)
        assert lost.stop() == 0
    restored = tierd(capsys, "restore", "--remote", bucket, "--to", tmp_path / "restored")
    assert "t-0: the transaction at offset 2 is still open" in restored.out
    for place, *how in (("restored",), ("recovered", bucket, "--recover", "--take-over")):
        with running(tmp_path / place, *how) as daemon:
            transactions.write(transactions.producer(daemon.address, "one"), "t", [b"after"], commit=True)
            daemon_ops.until("all is stable", lambda: daemon.partition("t")["last_stable"] == 6)
            assert transactions.values(daemon.address, "t") == [b"before", b"after"]
            assert ("t-0 to different times" in str(daemon.status())) is bool(how)
