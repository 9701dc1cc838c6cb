"""The command line that starts the tierer in each mode."""

import sys

from tierd.config.modes import Mode

COMMAND = (sys.executable, "-P", "-m", "tierd.daemon.tierer")


def select_command(mode: Mode) -> tuple[str, ...]:
    if mode.owns_logs:
        return COMMAND
    return (*COMMAND, "--watch" if mode.reads_broker_files else "--archive")
