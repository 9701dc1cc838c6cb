"""Runs a real tierd daemon in the tests of an application. See docs/modes/own-mode.md."""

from tierd.cli.common.server_process import ServerStartFailed
from tierd.testing.daemon import CommandFailed, Daemon, run_daemon
from tierd.testing.s3_servers import S3Bucket, run_minio, run_moto

__all__ = ["CommandFailed", "Daemon", "S3Bucket", "ServerStartFailed", "run_daemon", "run_minio", "run_moto"]
