"""rclone, with its own configuration file, whose remotes are test servers on loopback."""

import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kit.servers.seaweedfs import ACCESS_KEY, SECRET_KEY

if TYPE_CHECKING:
    from kit.servers.azurite import Azurite

PROGRAM = Path.home() / ".cache/tierd-tests/rclone-1.73/bin/rclone"
RUN_S = 120


class Rclone:
    """Its remote `s3:` is the MinIO at *endpoint*. The test is skipped if rclone is missing."""

    def __init__(self, folder: Path, endpoint: str) -> None:
        if not PROGRAM.exists():
            pytest.skip("needs rclone, which .ci/run installs")
        self._config = folder / "rclone.conf"
        self._config.write_text("")
        self.add_minio("s3", endpoint)

    @property
    def env(self) -> dict[str, str]:
        """The variables with which a shell finds rclone and its remotes."""
        return {
            "PATH": f"{PROGRAM.parent}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(self._config.parent),
            "RCLONE_CONFIG": str(self._config),
        }

    def add_minio(self, name: str, endpoint: str) -> None:
        self._add(name, endpoint, type="s3", provider="Minio", access_key_id=ACCESS_KEY, secret_access_key=SECRET_KEY)

    def add_azurite(self, name: str, server: Azurite) -> None:
        from kit.servers.azurite import ACCOUNT, KEY

        self._add(name, server.url, type="azureblob", account=ACCOUNT, key=KEY)

    def run(self, *words: object) -> str:
        """Run rclone, which must succeed, and return its output."""
        command = [str(PROGRAM), *map(str, words)]
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=RUN_S, check=False)
        assert done.returncode == 0, (command, done.stderr)
        return done.stdout

    def _add(self, name: str, endpoint: str, **options: str) -> None:
        assert endpoint.startswith("http://127.0.0.1:"), endpoint
        with self._config.open("a") as file:
            file.write(f"[{name}]\nendpoint = {endpoint}\n")
            file.writelines(f"{key} = {value}\n" for key, value in options.items())
