"""`tierd verify` on the write-ahead log of a running daemon."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from broker.client import batch
from e2e.disks import connect
from e2e.test_wal_recovery import Site
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.verify import flip

pytestmark = pytest.mark.e2e


def test_uploads_cause_no_failure_and_a_corrupt_object_is_logged_again(tmp_path, capsys):
    with ExitStack() as stack:
        site, is_done = Site(tmp_path, stack), threading.Event()
        daemon, verify = site.start_owner(), ("verify", "--deep", "--remote", site.url)
        site.write(daemon)
        daemon.run_command("copy", "--roll", "--wait")

        def produce_and_upload():
            with connect(daemon) as client:
                while not is_done.is_set():
                    site.write(daemon)
                    client.produce("t", batch(10))
                    daemon.run_command("copy", "--roll", "--wait")

        with ThreadPoolExecutor() as pool:
            load = pool.submit(produce_and_upload)
            try:
                results = [tierd(capsys, *verify) for _ in range(20)]
            finally:
                is_done.set()
            load.result()
        assert [result.out for result in results if result.code or "WARNING" in result.out] == []

        path = site.write(daemon)
        path.write_bytes(flip(path.read_bytes()))
        failed = tierd(capsys, "verify", "--deep", "--heal", "--data", daemon.data)
        assert failed.code == 1
        assert "missing or corrupt in the write-ahead log" in failed.out
        until("the records are logged again", lambda: tierd(capsys, *verify).code == 0)
