"""The status page of a real daemon in headless Chromium."""

import json

import pytest

from kit.clients import chromium
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import WITHOUT_WAL, running

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not chromium.is_installed(), reason="needs Chromium")]


def test_page_shows_a_gap_and_the_verdict_of_health_without_policy_violations(tmp_path, capsys):
    bucket = tmp_path / "bucket"
    with running(tmp_path / "data", f"file:{bucket}", "--set=http.address=127.0.0.1:0", WITHOUT_WAL) as daemon:
        for number in range(3):
            daemon_ops.fill(daemon, "orders", 1, start=number * daemon_ops.PER_MIB)
            daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        for path in bucket.glob(f"orders-*/0/{daemon_ops.PER_MIB:020}-*"):
            path.unlink()
        tierd(capsys, "verify", "--heal", *daemon.location_args)
        daemon_ops.until("the loss is known", lambda: daemon.partition("orders")["remote_gaps"] or None)
        tierd(capsys, "pause", "--why", "<img src=x>\nnext", *daemon.location_args)

        page = chromium.load(daemon_ops.http_url(daemon, "/"), tmp_path / "page.png")
        assert page.console == []
        assert json.loads(daemon_ops.http(daemon, "/health"))["status"] == "degraded"
        assert "<title>tierd: Degraded</title>" in page.dom
        assert f"gap: {daemon_ops.PER_MIB} offsets" in page.dom
        assert r"&lt;img src=x&gt;\nnext" in page.dom
        assert " USD" in page.dom
        assert "nothing is waiting for upload" in page.dom
        assert tierd(capsys, "status", *daemon.location_args).out.startswith("DEGRADED: ")

        gaps = daemon.partition("orders")["remote_gaps"]
        assert tierd(capsys, "gaps", "accept", "orders-0", "--why", "test", *daemon.location_args).code == 0
        assert daemon.partition("orders")["remote_gaps"] == gaps
