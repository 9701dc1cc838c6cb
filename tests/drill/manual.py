"""Runs the command of docs/recover/lost-kafka-cluster.md, and then the steps that it prints, unchanged in a shell."""

import os
import re
import shlex
import subprocess
import sys

from drill.clusters import WAIT_S, get_password
from kit.paths import REPOSITORY
from kit.servers import kafka

_PAGE = REPOSITORY / "docs/recover/lost-kafka-cluster.md"
_COMMAND_INDENT = " " * 5


class Operator:
    """Logs in as the super user `admin`. The output of all commands is in recovery.log in *home*."""

    def __init__(self, home, endpoint, archive_url):
        self._home = home
        endpoint.write_client_config(home, "admin").rename(home / "client.properties")
        java = ["java", *kafka.FLAGS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{kafka.jars()}/*"]
        programs = {"tierd": [sys.executable, "-m", "tierd"], "kafka-configs.sh": [*java, "kafka.admin.ConfigCommand"]}
        (home / "bin").mkdir()
        for name, words in programs.items():
            (home / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            (home / "bin" / name).chmod(0o755)
        path = f"{home / 'bin'}{os.pathsep}{os.environ['PATH']}"
        self._variables = {**os.environ, "PATH": path, "ARCHIVE": archive_url, "BOOTSTRAP": endpoint.sasl}
        self._after_start = []

    def recover(self, users):
        """Replay, and take the steps before that of the applications. *users* get their passwords."""
        (replay,) = re.findall(r"```sh\n(tierd replay .*)\n", _PAGE.read_text())
        steps = self._run(replay).partition("\nNext steps:\n")[2]
        before, start, after = steps.partition("Start the applications")
        assert start, steps
        for command in _list_commands(before):
            for user in users if "KAFKA_USER" in command else [""]:
                self._run(command, KAFKA_USER=user, PASSWORD=get_password(user))
        self._after_start = _list_commands(after)

    def finish(self):
        """Take the steps that are due once the applications have caught up."""
        for command in self._after_start:
            self._run(command)

    def _run(self, command, **variables):
        words, environment = ["bash", "-c", command], self._variables | variables
        done = subprocess.run(
            words, cwd=self._home, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        with (self._home / "recovery.log").open("a") as log:
            log.write(f"$ {command}\n{done.stderr}{done.stdout}")
        assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stderr}{done.stdout}"
        return done.stdout


def _list_commands(steps):
    return [line.strip() for line in steps.splitlines() if line.startswith(_COMMAND_INDENT)]
