"""The status of a stopped daemon does not wait for a bucket that hangs."""

import socket

from tierd.base.clock import SystemClock
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.config.modes import describe_mode
from tierd.daemon.offline import topics


def test_recovery_point_is_unknown_if_the_bucket_does_not_respond(tmp_path, monkeypatch):
    monkeypatch.setattr(topics, "TIERER_WAIT_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.getsockname()[1]}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        settings = load(CommandLineOptions(state=tmp_path, remote="s3://archive/kafka/"))
        status = topics.read_offline_recovery(settings, describe_mode("watch"), SystemClock())
    assert (status.state, "was not read within" in status.error) == ("unknown", True)
