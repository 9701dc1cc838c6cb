"""The steps that remain after `tierd init`, as shell commands."""

import os
import shlex
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tierd.cli.commands.init.plan import UNIT_DIRECTORY, Plan, find_user
from tierd.config.default_location import DEFAULT_CONFIG
from tierd.config.modes import mode_of


@dataclass(frozen=True, slots=True)
class Step:
    description: str
    commands: list[str]
    """Empty if the step is manual."""


def remaining_steps(plan: Plan) -> list[Step]:
    """Return the steps. The commands start with sudo unless the caller has a root shell."""
    unit, url = plan.unit, plan.settings.remote.url or ""
    sudo = ["sudo"] if os.geteuid() != 0 or "SUDO_USER" in os.environ else []
    variables = ["env", "PYTHONPATH=" + ":".join(map(str, unit.python_path))] if unit.python_path else []
    location: list[str | Path] = (
        [] if unit.config == DEFAULT_CONFIG and "TIERD_CONFIG" not in os.environ else ["-c", unit.config]
    )

    def step(description: str, *commands: list[str | Path]) -> Step:
        return Step(description, [shlex.join([*sudo, *map(str, words)]) for words in commands])

    def tierd(*words: str) -> list[str | Path]:
        return [*variables, *unit.command, *words, *location]

    steps = [step(f"Give user {unit.user} its directories and files.", *_prepare_files(plan))]
    if url.startswith(("s3:", "az:")):
        steps.append(step(f"Create the bucket of {url}, and put its credentials in {plan.environment_file.path}."))
    if url.startswith("az:") and plan.settings.remote.azure.account_url is None:
        steps.append(step(f"Set remote.azure.account.url in {unit.config}, unless you use a connection string."))
    if plan.settings.is_watch and "pin_max_bytes" not in plan.settings.watch.model_fields_set:
        choice = "without a limit, pins can fill Kafka's disk during a bucket outage; with one, records can be lost"
        steps.append(step(f"Choose watch.pin.max.bytes in {unit.config}: {choice}."))
    permissions = "Describe and DescribeConfigs on the cluster and the topics, and Describe on the groups"
    if mode_of(plan.settings).mirrors_cluster:
        steps.append(step(f"In Kafka, allow Read on the topics and on __consumer_offsets, {permissions}."))
    elif plan.settings.is_watch:
        steps.append(step(f"In Kafka, allow {permissions}."))
    start: list[list[str | Path]] = [["systemctl", "daemon-reload"], ["systemctl", "enable", "--now", unit.name]]
    if plan.unit_file.path.parent != UNIT_DIRECTORY:
        start.insert(0, ["cp", "-i", plan.unit_file.path, f"{UNIT_DIRECTORY}/"])
    return [
        *steps,
        step(f"Review {unit.config}, then check it and the host.", tierd("config", "check"), tierd("doctor")),
        step("Start the service.", *start),
        step(
            f"Show its status and its log. The status page is http://{plan.settings.http.address}/",
            tierd("status"),
            ["journalctl", "--no-pager", "-n", "20", "-u", unit.name],
        ),
    ]


def _prepare_files(plan: Plan) -> Iterator[list[str | Path]]:
    unit, entry = plan.unit, find_user(plan.unit.user)
    if entry is None and not unit.user.isdigit():
        home = f"/var/lib/{unit.name}"
        yield ["useradd", "--system", "--user-group", "--home-dir", home, "--shell", "/usr/sbin/nologin", unit.user]
    if missing := [path for path in plan.directories if not os.path.exists(path)]:
        yield ["install", "-d", "-m", "0700", "-o", unit.user, "-g", unit.group, *missing]
    uid = int(unit.user) if unit.user.isdigit() else entry and entry.pw_uid
    if foreign := [path for path in plan.directories if path not in missing and path.stat().st_uid != uid]:
        yield ["chown", "-R", "-H", f"{unit.user}:{unit.group}", *foreign]
    shared = [plan.config_file.path, plan.environment_file.path]
    yield ["chown", f"root:{unit.group}", *shared]  # root's commands ignore another user's environment file
    if os.path.exists(unit.config.parent) and not unit.config.parent.stat().st_mode & stat.S_IXOTH:
        shared.insert(0, unit.config.parent)
        yield ["chgrp", unit.group, unit.config.parent]
    yield ["chmod", "g+rX", *shared]
