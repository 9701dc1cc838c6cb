"""`tierd users add|remove|list`: manages SCRAM credentials, through the daemon or directly in the registry.

Passwords are read from a file or stdin, because other users can see a command line. Only the derived SCRAM credentials
are stored or sent to the daemon.
"""

import base64
import sys
from collections.abc import Collection, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import click

from tierd.base.bounded_input import describe_excess
from tierd.base.errors import UsageError
from tierd.base.files import path_exists
from tierd.broker.network.sasl.scram import (
    MAX_ITERATIONS,
    MIN_ITERATIONS,
    Credential,
    CredentialKey,
    Mechanism,
    new_credential,
    read_credentials,
    write_credentials,
)
from tierd.broker.partitions.registry import Registry
from tierd.cli.common.control_client import NoStateDirectory, NotRunning, send_request
from tierd.cli.common.file_ownership import act_as_service_user
from tierd.cli.common.options import READABLE_PATH, dry_run_option, json_option, location_options
from tierd.cli.common.output import print_json
from tierd.cli.common.parameter_types import ChoiceType, IntegerType, ListType, flatten
from tierd.config.command_line import CommandLineOptions
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, read_input_file
from tierd.config.load import load
from tierd.config.model import Settings
from tierd.config.state_files import REGISTRY
from tierd.storage.fs.posix_disk import PosixDisk, make_directory

_MECHANISMS = [mechanism.text for mechanism in Mechanism]


@click.group("users", epilog="Example: tierd users list --data data")
def users() -> None:
    """Manage the users of SASL/SCRAM and SASL/PLAIN. Kafka's own tools can manage them too."""


@users.command("add", epilog="Example: tierd users add alice --data data --password-file alice.txt")
@click.argument("name")
@click.option(
    "--mechanism",
    "mechanisms",
    type=ListType(ChoiceType(_MECHANISMS)),
    multiple=True,
    callback=flatten,
    help="SCRAM mechanism; may be repeated. Default: both.",
)
@click.option(
    "--iterations",
    metavar="N",
    type=IntegerType(MIN_ITERATIONS, MAX_ITERATIONS),
    default=MIN_ITERATIONS,
    show_default=True,
    help="PBKDF2 iterations.",
)
@click.option(
    "--password-file", metavar="FILE", type=READABLE_PATH, help="Read the password from the first line of FILE."
)
@location_options
@dry_run_option
@json_option
def add(
    options: CommandLineOptions,
    name: str,
    mechanisms: tuple[str, ...],
    iterations: int,
    password_file: Path | None,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Set the password of user NAME. Without --password-file, it is prompted for or read from stdin."""
    if not name or name.strip() != name:
        raise UsageError("a user name must not be empty, or begin or end with whitespace")
    settings = load(options)
    selected = [Mechanism.named(mechanism) for mechanism in dict.fromkeys(mechanisms or _MECHANISMS)]
    password = _read_password(password_file)
    act_as_service_user(settings, create=() if dry_run else [settings.state_dir])
    updated = {(name, mechanism): new_credential(mechanism, password, iterations) for mechanism in selected}
    existing = _list_credentials(settings)
    if not dry_run:
        _change_credentials(settings, updated, ())
    changed = any(key in existing for key in updated)
    return _print_result("changed" if changed else "added", list(updated), dry_run=dry_run, as_json=as_json)


@users.command("remove", epilog="Example: tierd users remove alice --data data")
@click.argument("name")
@click.option("--mechanism", type=ChoiceType(_MECHANISMS), help="Remove only this credential. Default: all.")
@location_options
@dry_run_option
@json_option
def remove(options: CommandLineOptions, name: str, mechanism: str | None, dry_run: bool, as_json: bool) -> int:
    """Remove the credentials of user NAME. A user without any credentials left is disconnected immediately.

    Exits with 1 if there is no such credential.
    """
    settings = load(options)
    act_as_service_user(settings)
    _warn_if_no_state_directory(settings)
    matching = [key for key in _list_credentials(settings) if key[0] == name and mechanism in (None, key[1].text)]
    if matching and not dry_run:
        _change_credentials(settings, {}, matching)
    _print_result("removed", matching, dry_run=dry_run, as_json=as_json)
    if not matching:
        click.echo(f"there is no user {name}{f' with {mechanism}' if mechanism else ''}", err=True)
    return 0 if matching else 1


@users.command("list", epilog="Example: tierd users list --data data")
@location_options
@json_option
def list_(options: CommandLineOptions, as_json: bool) -> int:
    """List the users and their SCRAM mechanisms."""
    settings = load(options)
    _warn_if_no_state_directory(settings)
    stored = _list_credentials(settings)
    if as_json:
        print_json([{"user": user, "mechanism": mech.text, "iterations": n} for (user, mech), n in stored.items()])
        return 0
    width = max((len(user) for user, _ in stored), default=0)
    for (user, mechanism), iterations in stored.items():
        click.echo(f"{user:{width}}  {mechanism.text}  {iterations} iterations")
    return 0


def _warn_if_no_state_directory(settings: Settings) -> None:
    """Warn if the state directory is missing. That is normal before the first startup, but may be a mistyped path."""
    if not path_exists(settings.state_dir):
        click.echo(f"warning: {NoStateDirectory(settings.state_dir)}", err=True)


def _read_password(file: Path | None) -> str:
    if file is not None:
        try:
            lines = read_input_file(file, MAX_CREDENTIAL_BYTES).decode("utf-8-sig").splitlines()
        except OSError as error:
            raise UsageError(f"cannot read the password from {file}: {error.strerror}") from error
        except UnicodeDecodeError:  # its message quotes a byte of the password
            raise UsageError(f"cannot read the password from {file}: it is not UTF-8") from None
    elif sys.stdin.isatty():
        lines = [str(click.prompt("password", hide_input=True, confirmation_prompt=True, err=True))]
    else:
        line = sys.stdin.readline(MAX_CREDENTIAL_BYTES + 1)
        if len(line) > MAX_CREDENTIAL_BYTES:
            raise UsageError(f"the password on stdin is {describe_excess(MAX_CREDENTIAL_BYTES)}")
        lines = line.removeprefix("\ufeff").splitlines()
    if not lines or not lines[0]:
        raise UsageError("the password is empty: it must be the first line of the file or of stdin")
    return lines[0]


def _print_result(action: str, keys: Collection[CredentialKey], *, dry_run: bool, as_json: bool) -> int:
    if as_json:
        rows = [{"user": user, "mechanism": mechanism.text} for user, mechanism in keys]
        print_json({"done": None if dry_run else action, "would": action if dry_run else None, "credentials": rows})
    else:
        for user, mechanism in keys:
            click.echo(f"{'would be ' if dry_run else ''}{action}: {user} {mechanism.text}")
    return 0


def _list_credentials(settings: Settings) -> dict[CredentialKey, int]:
    """Return the iteration count of each credential, sorted by user and mechanism."""
    try:
        rows: list[Any] = send_request(settings.control_socket, "users").result
    except NotRunning:
        if not path_exists(settings.state_dir / REGISTRY):
            return {}
        with closing(Registry.open(settings.state_dir / REGISTRY)) as registry:
            return {key: credential.iterations for key, credential in sorted(read_credentials(registry).items())}
    return {(user, Mechanism(mechanism)): iterations for user, mechanism, iterations in rows}


def _change_credentials(
    settings: Settings, updated: Mapping[CredentialKey, Credential], removed: Collection[CredentialKey]
) -> None:
    rows = [
        [user, int(mechanism), new.iterations, *map(_base64, (new.salt, new.stored_key, new.server_key))]
        for (user, mechanism), new in updated.items()
    ]
    try:
        send_request(
            settings.control_socket, "change users", kept=rows, dropped=[[user, int(mech)] for user, mech in removed]
        )
    except NotRunning:
        make_directory(PosixDisk(), settings.state_dir)
        with closing(Registry.open(settings.state_dir / REGISTRY)) as registry:
            write_credentials(registry, updated, removed)


def _base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
