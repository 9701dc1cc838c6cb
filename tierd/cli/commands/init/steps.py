"""The steps that remain after `tierd init`, as shell commands."""

import os
import shlex
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tierd.cli.commands.init.plan import UNIT_DIRECTORY, Plan, find_user
from tierd.cli.common.environment_file import environment_file_of
from tierd.config.default_location import DEFAULT_CONFIG
from tierd.config.file_access import advise_sudo
from tierd.config.modes import mode_of


@dataclass(frozen=True, slots=True)
class Step:
    description: str
    commands: list[str]
    """Empty if the step is manual."""


def remaining_steps(plan: Plan) -> list[Step]:
    """Return the steps. The commands start with sudo unless the caller has a root shell."""
    unit = plan.unit
    sudo = advise_sudo().split()
    variables = ["env", "PYTHONPATH=" + ":".join(map(str, unit.python_path))] if unit.python_path else []
    location: list[str | Path] = (
        [] if unit.config == DEFAULT_CONFIG and "TIERD_CONFIG" not in os.environ else ["-c", unit.config]
    )

    def step(description: str, *commands: list[str | Path]) -> Step:
        return Step(description, [shlex.join([*sudo, *map(str, words)]) for words in commands])

    def tierd(*words: str) -> list[str | Path]:
        return [*variables, *unit.command, *words, *location]

    steps = []
    if commands := [*_prepare_directories(plan), *_share_config_files(plan)]:
        steps.append(step(f"Give user {unit.user} its directories and files.", *commands))
    if plan.config_files:
        steps += map(step, _describe_manual_steps(plan))
    start: list[list[str | Path]] = [["systemctl", "daemon-reload"], ["systemctl", "enable", "--now", unit.name]]
    if not plan.unit_file.path.is_relative_to(UNIT_DIRECTORY):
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


def _describe_manual_steps(plan: Plan) -> Iterator[str]:
    """Yield what a new installation needs from the bucket, from Kafka and from its operator."""
    settings, config = plan.settings, plan.unit.config
    url = settings.remote.url or ""
    if url.startswith(("s3:", "az:")):
        yield f"Create the bucket of {url}, and put its credentials in {environment_file_of(config)}."
    if url.startswith("az:") and settings.remote.azure.account_url is None:
        yield f"Set remote.azure.account.url in {config}, unless you use a connection string."
    if settings.is_watch and "pin_max_bytes" not in settings.watch.model_fields_set:
        choice = "without a limit, pins can fill Kafka's disk during a bucket outage; with one, records can be lost"
        yield f"Choose watch.pin.max.bytes in {config}: {choice}."
    permissions = "Describe and DescribeConfigs on the cluster and the topics, and Describe on the groups"
    if mode_of(settings).mirrors_cluster:
        yield f"In Kafka, allow Read on the topics and on __consumer_offsets, {permissions}."
    elif settings.is_watch:
        yield f"In Kafka, allow {permissions}."


def _prepare_directories(plan: Plan) -> Iterator[list[str | Path]]:
    unit, entry = plan.unit, find_user(plan.unit.user)
    if entry is None and not unit.user.isdigit():
        home = f"/var/lib/{unit.name}"
        yield ["useradd", "--system", "--user-group", "--home-dir", home, "--shell", "/usr/sbin/nologin", unit.user]
    if plan.owner is None and (missing := plan.list_missing_directories()):
        yield ["install", "-d", "-m", "0700", "-o", unit.user, "-g", unit.group, *missing]
    uid = int(unit.user) if unit.user.isdigit() else entry and entry.pw_uid
    if foreign := [path for path in plan.directories if os.path.exists(path) and path.stat().st_uid != uid]:
        yield ["chown", "-R", "-H", f"{unit.user}:{unit.group}", *foreign]


def _share_config_files(plan: Plan) -> Iterator[list[str | Path]]:
    """Yield the commands that let the service's group read the configuration and the environment file."""
    unit, entry = plan.unit, find_user(plan.unit.user)
    gid = None if entry is None else entry.pw_gid
    if plan.config_files:
        shared = [file.path for file in plan.config_files if file.gid is None]
    else:
        existing = filter(os.path.exists, (unit.config, environment_file_of(unit.config)))
        shared = [path for path in existing if not _is_readable_by_group(path, gid)]
    if shared:
        yield ["chown", f"root:{unit.group}", *shared]  # root's commands ignore another user's environment file
    directory = unit.config.parent
    is_closed = os.path.exists(directory) and not directory.stat().st_mode & stat.S_IXOTH
    if is_closed and not _is_readable_by_group(directory, gid):
        shared.insert(0, directory)
        yield ["chgrp", unit.group, directory]
    if shared:
        yield ["chmod", "g+rX", *shared]


def _is_readable_by_group(path: Path, gid: int | None) -> bool:
    status = path.stat()
    return status.st_gid == gid and bool(status.st_mode & stat.S_IRGRP)
