"""`tierd init`: writes the files of an installation, all or none, and prints the remaining steps."""

import os
import pwd
import shlex
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from tierd.base.errors import Exit, UsageError
from tierd.base.files import path_exists
from tierd.base.text import printable
from tierd.cli.commands.init.plan import (
    UNIT_DIRECTORY,
    Plan,
    PlannedFile,
    find_program,
    find_user,
    make_plan,
    make_unit_plan,
)
from tierd.cli.common.options import (
    PATH,
    advertise_option,
    dry_run_option,
    environment_file_of,
    json_option,
    listen_option,
    remote_option,
    set_option,
)
from tierd.cli.common.output import print_document
from tierd.cli.common.parameter_types import ChoiceType, IntegerType, PathListType, flatten
from tierd.config.command_line import DEFAULT_CONFIG, CommandLineOptions
from tierd.config.input_files import advise_sudo
from tierd.config.model import MIRROR, OWN, WATCH
from tierd.config.modes import mode_of
from tierd.config.toml_file import list_setting_variables
from tierd.config.urls import absolute
from tierd.storage.fs.posix_disk import PosixDisk


@click.command("init", epilog="Example: tierd init --remote s3://my-bucket/logs/")
@click.option(
    "--mode",
    type=ChoiceType((OWN, WATCH, MIRROR)),
    help="own (default): be the broker. watch: upload Kafka's logs. mirror: fetch from the cluster at --bootstrap.",
)
@remote_option
@click.option(
    "--data",
    metavar="DIR",
    type=PathListType(PATH),
    multiple=True,
    callback=flatten,
    help="Data directory (default: /var/lib/tierd/data), or in watch mode Kafka's log directory; may be repeated.",
)
@click.option("--state", metavar="DIR", type=PATH, help="State directory. Default: <data>.tierd, or in /var/lib.")
@listen_option
@advertise_option
@click.option("--kafka-config", metavar="FILE", type=PATH, help="Watch mode: the broker's server.properties.")
@click.option(
    "--node-id", metavar="N", type=IntegerType(0, 2**31 - 1), help="Node id; in watch mode, that of the Kafka broker."
)
@click.option("--bootstrap", metavar="HOST:PORT", help="Watch and mirror mode: address of the Kafka cluster.")
@click.option("--client-config", metavar="FILE", type=PATH, help="Watch and mirror mode: client properties for Kafka.")
@set_option
@click.option("--user", metavar="NAME", help="User of the service. Default: the owner of existing logs, or tierd.")
@click.option(
    "--dir", "directory", metavar="DIR", type=PATH, help="Write all files to DIR instead of /etc; needs no root."
)
@click.option("--unit-only", is_flag=True, help="Write only the unit, for the configuration that exists already.")
@dry_run_option
@json_option
def init(user: str | None, directory: Path | None, unit_only: bool, dry_run: bool, as_json: bool, **values: Any) -> int:
    """Write a configuration, a credentials file and a systemd unit for this installation, and print the next steps.

    The files are /etc/tierd/tierd.toml, /etc/tierd/tierd.env, and tierd.service (in watch mode, tierd-watch.service) in
    /etc/systemd/system. If tierd was installed from its Debian package, a drop-in for the package's unit takes the
    unit's place. If root runs the command without --dir and the service's user exists, the missing directories are
    created for that user. Nothing else is changed. --dry-run prints the files. TIERD_* variables are ignored.

    Exits with 2, and writes nothing, if one of the files exists.
    """
    directory = None if directory is None else absolute(directory, Path.cwd())
    if ignored := printable(", ".join(list_setting_variables(os.environ)), 1000):  # first, as it may explain an error
        click.echo(f"warning: init ignores {ignored} in the environment: use options or --set instead", err=True)
    options = CommandLineOptions(**values)
    if not unit_only:
        plan = make_plan(options, find_program(), directory, user)
    elif options == CommandLineOptions():
        plan = make_unit_plan(find_program(), directory, user)
    else:
        raise UsageError("--unit-only takes the settings from the configuration file: pass only --dir or --user")
    if existing := [str(file.path) for file in plan.files if os.path.lexists(file.path)]:
        remedy = _advise_on_existing_files(plan)
        raise UsageError(f"nothing was written, because init never overwrites {', '.join(existing)}: {remedy}")
    directories = [] if plan.owner is None else plan.list_missing_directories()
    if not dry_run:
        create_installation(plan.files, directories, plan.owner)
    document = {
        "dry_run": dry_run,
        "mode": plan.settings.mode,
        "unit": plan.unit.file_name,
        "user": plan.unit.user,
        "files": [{"path": str(file.path), "mode": f"{file.mode:04o}", "text": file.text} for file in plan.files],
        "directories": [str(path) for path in directories],
        "warnings": list(plan.warnings),
        "steps": [asdict(step) for step in remaining_steps(plan)],
    }
    print_document(document, as_json, _print_report)
    return Exit.DONE


def _print_report(document: dict[str, Any]) -> None:
    for file in document["files"]:
        click.echo(f"would write {file['path']}:\n{file['text']}" if document["dry_run"] else f"wrote {file['path']}")
    for directory in document["directories"]:
        click.echo(f"{'would create' if document['dry_run'] else 'created'} {directory} for user {document['user']}")
    for warning in document["warnings"]:
        click.echo(f"warning: {warning}", err=True)
    click.echo("\nRemaining steps:")
    for number, step in enumerate(document["steps"], 1):
        click.echo("\n".join(["", f"# {number}. {step['description']}", *step["commands"]]))


def _advise_on_existing_files(plan: Plan) -> str:
    if not any(os.path.lexists(file.path) for file in plan.config_files):
        return "remove it first"
    if not os.path.lexists(plan.unit_file.path):
        return "pass --dir DIR, or --unit-only to keep the configuration"
    return "pass --dir DIR, or enable and start the existing service"


# --- Creates the files and directories of an installation durably, all or none.
# Modes do not depend on the umask, because another user reads the files.
_UNCHANGED = -1


def create_installation(
    files: Sequence[PlannedFile], directories: Sequence[Path], owner: pwd.struct_passwd | None
) -> None:
    """Create *files*, and *directories* as private directories of *owner*. A parent must precede its children."""
    with ExitStack() as undo:
        try:
            for file in files:
                _create_file(file, undo)
            for directory in directories:
                _create_parents(directory, undo)
                _create_directory(directory, 0o700, undo, owner)
        except PermissionError as error:
            remedy = "run this command with sudo, or pass a writable --dir DIR"
            raise PermissionError(f"cannot create {error.filename}: {error.strerror}; {remedy}") from error
        undo.pop_all()


def _create_file(file: PlannedFile, undo: ExitStack) -> None:
    _create_parents(file.path, undo)
    fd = os.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, file.mode)
    undo.callback(file.path.unlink)
    with open(fd, "w", encoding="utf-8") as stream:
        os.fchown(fd, _UNCHANGED, _UNCHANGED if file.gid is None else file.gid)
        os.fchmod(fd, file.mode)
        stream.write(file.text)
    disk = PosixDisk()
    disk.fsync_file(file.path)
    disk.fsync_dir(file.path.parent)


def _create_parents(path: Path, undo: ExitStack) -> None:
    for parent in reversed(path.parents):
        if not path_exists(parent):
            _create_directory(parent, 0o755, undo)


def _create_directory(path: Path, mode: int, undo: ExitStack, owner: pwd.struct_passwd | None = None) -> None:
    path.mkdir()
    undo.callback(path.rmdir)
    # The parent may belong to the service user, who could replace the directory with a link.
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        os.fchmod(fd, mode)
        if owner is not None:
            os.fchown(fd, owner.pw_uid, owner.pw_gid)
    finally:
        os.close(fd)
    PosixDisk().fsync_dir(path.parent)


# --- The steps that remain after `tierd init`, as shell commands.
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
