"""`tierd keys list|add|rotate`: manages the keys that encrypt segments in the bucket."""

import os
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import click
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from tierd.base.errors import UsageError
from tierd.base.files import is_directory
from tierd.base.text import counted
from tierd.cli.common.control_client import send_request
from tierd.cli.common.file_ownership import Owner, act_as_owner, find_owner
from tierd.cli.common.options import dry_run_option, json_option, location_options
from tierd.cli.common.output import print_json, print_result, progress_bar
from tierd.cli.common.parameter_types import LocalPathType
from tierd.config.command_line import CommandLineOptions, with_environment
from tierd.config.load import load
from tierd.status.text import size
from tierd.storage.fs.posix_disk import PosixDisk, PosixFile

KEY_BITS = 3072


@click.group("keys", epilog="Example: tierd keys list --data data")
def keys() -> None:
    """Manage the keys that encrypt segments in the bucket."""


@keys.command("list", epilog="Example: tierd keys list --data data")
@location_options
@json_option
def list_(options: CommandLineOptions, as_json: bool) -> int:
    """Show how many segments are encrypted under each key. Remove a key only if it is shown as "not needed"."""
    rows = send_request(load(options).control_socket, "keys").result
    if as_json:
        print_json({"keys": rows})
        return 0
    width = max((len(row["id"]) for row in rows), default=0)
    for row in rows:
        usage = f"{counted(row['segments'], 'segment')}, {size(row['bytes'])}"
        if wal_objects := row.get("wal_objects"):
            usage += f", {counted(wal_objects, 'WAL object')}"
        label = "active" if row["active"] else "needed" if row["segments"] or wal_objects else _unused_label(row)
        click.echo(f"{row['id']:{width}}  {label:10}  {usage}  {row['file'] or 'no file'}")
    return 0


def _unused_label(row: Mapping[str, Any]) -> str:
    return "not needed" if row.get("complete", True) else "unknown"


@keys.command("add", epilog="Example: tierd keys add key-2026.pem")
@click.argument("file", type=LocalPathType(path_type=Path))
@json_option
def add(file: Path, as_json: bool) -> int:
    """Generate an RSA key pair: the private key, which tierd needs, in FILE and the public key in FILE.pub.

    The key id is the name of FILE without its extension. Existing files are never overwritten. The command prints the
    settings to add, but does not change them.
    """
    file = file.absolute()
    public = file.with_name(f"{file.name}.pub")
    if ":" in file.stem:
        raise UsageError(f"{file.stem!r}: a key id must not contain a colon")
    if not is_directory(file.parent):
        raise FileNotFoundError(f"cannot create {file}: directory {file.parent} does not exist; create it first")
    act_as_owner([file.parent])
    owner = _find_service_user(file)
    key = rsa.generate_private_key(public_exponent=65537, key_size=KEY_BITS)
    _create_file(file, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600, owner)
    _create_file(public, key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo), 0o644, owner)
    if as_json:
        print_json({"id": file.stem, "file": str(file), "public": str(public)})
        return 0
    click.echo(f"key {file.stem}: {file}")
    click.echo(
        "back up the key outside the bucket, then add it to tierd.toml:\n"
        f'  [remote.encryption]\n  key.files = ["{file}"]  # and all earlier keys\n  key.active = "{file.stem}"\n'
        "restart tierd, and run `tierd keys rotate` to switch existing segments to the new key",
        err=True,
    )
    return 0


def _find_service_user(file: Path) -> Owner | None:
    """Return the owner of the default configuration's state directory.

    Return None unless root creates *file* below the directory of that configuration.
    """
    options = with_environment(CommandLineOptions(), os.environ)
    if os.geteuid() != 0 or options.config is None or not file.is_relative_to(options.config.absolute().parent):
        return None
    try:
        return find_owner([load(options).state_dir])
    except UsageError:  # the configuration may already name the missing key
        return None


def _create_file(path: Path, pem: bytes, mode: int, owner: Owner | None) -> None:
    """Create the file durably. Raise UsageError if it exists."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        raise UsageError(f"{path} already exists; choose another name, because an overwritten key is lost") from None
    with closing(PosixFile(fd, path)) as created:
        created.pwrite(pem, 0)
        if owner is not None:
            os.fchown(fd, owner.uid, owner.gid)
        created.fsync()
    PosixDisk().fsync_dir(path.parent)


@keys.command("rotate", epilog="Example: tierd keys rotate --data data")
@location_options
@dry_run_option
@json_option
def rotate(options: CommandLineOptions, dry_run: bool, as_json: bool) -> int:
    """Rewrap the data keys of all encrypted segments with the active key, remote.encryption.key.active.

    Only manifests and the write-ahead log are rewritten. After an interruption, run the command again to continue.
    """
    socket = load(options).control_socket
    with progress_bar("rotate") as update_progress:
        reply = send_request(socket, "rotate keys", on_progress=update_progress, dry_run=dry_run)
    label = "would be rewrapped" if dry_run else "rewrapped"
    print_result(label, reply, left_label="not rewrapped", as_json=as_json)
    return reply.exit
