"""Decides the owner of the files that a command creates.

A command that root runs in another user's directories becomes that user until it ends. Nothing is changed afterwards
with chown, so an interrupted command leaves usable files too. Only the calling thread, and those that it starts
later, can still read root's files.
"""

import os
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click

from tierd.base.errors import StartRefused, UsageError
from tierd.base.files import is_directory, path_exists
from tierd.config.command_line import DEFAULT_CONFIG
from tierd.config.input_files import advise_sudo, group_name, stat_nearest, user_name
from tierd.config.location_types import FilePath, FilePaths
from tierd.config.model import Settings, daemon_settings, get_value
from tierd.config.modes import mode_of
from tierd.config.source_cluster import LINKS
from tierd.config.state_files import REGISTRY
from tierd.storage.format.file_names import RECOVERY_POINT_CHECKPOINT

_SHARED_WRITE = stat.S_IWGRP | stat.S_IWOTH
_LOST_AND_FOUND = "lost+found"
_MODULES = (Path(os.__file__), Path(__file__))
"""Representatives of the modules that are imported later. A container may lack the capability to read any file."""
_FILE_VARIABLE = re.compile(r"AWS_\w+_(FILE|BUNDLE)|AZURE_\w+_(FILE|PATH)|REQUESTS_CA_BUNDLE")


class Owner(NamedTuple):
    uid: int
    gid: int


def act_as_service_user(
    settings: Settings,
    *,
    create: Sequence[Path] = (),
    write: Sequence[Path] = (),
    read: Sequence[Path] = (),
    default_owner: Owner | None = None,
    must_switch: bool = False,
) -> None:
    """Apply `act_as_owner` to the directories of a daemon."""
    bucket, registry = file_bucket(settings), settings.state_dir / REGISTRY
    if os.geteuid() != 0 or _runs_as_root(settings):
        return
    existing = [path for path in (*settings.watch.log_dirs, *bucket) if os.path.isdir(path)]
    directories = [registry] if os.path.exists(registry) else [settings.state_dir, *settings.data_dirs, *existing]
    read = [*read, *input_paths(settings)]
    act_as_owner(
        directories, create=create, write=write, read=read, default_owner=default_owner, must_switch=must_switch
    )


def act_as_daemon_user(settings: Settings, config: Path | None, *, is_recovery: bool = False) -> None:
    """Apply `act_as_service_user` with everything that a daemon writes and reads.

    A recovery is one start by hand, whose files the service must use afterwards. Its disks are new, so it may be that
    only the installed unit still names the service's user.
    """
    linked = settings.watch.log_dirs if mode_of(settings).reads_broker_files and settings.watch.pin == LINKS else ()
    write = [*named_files(settings, is_written=True), *linked]  # a hard link needs write access to its target
    act_as_service_user(
        settings,
        create=written_directories(settings),
        write=write,
        read=[config] if config else [],
        default_owner=_find_unit_owner(config) if is_recovery and config and os.geteuid() == 0 else None,
        must_switch=is_recovery,
    )


def act_as_owner(
    directories: Sequence[Path],
    *,
    create: Sequence[Path] = (),
    write: Sequence[Path] = (),
    read: Sequence[Path] = (),
    default_owner: Owner | None = None,
    must_switch: bool = False,
) -> None:
    """Become the owner of the first of *directories* that is not root's, or *default_owner*, if root runs the command.

    A missing directory counts as its nearest parent. *create* lists the directories that the command creates or fills.
    Those that are missing or empty are given to that owner first, if only root could create them, or if they are root's
    and directly in a directory of that owner, as a new mount point is.

    The command stays root, with a warning, if that owner could not do its work: write to the first directory, to
    *create*, to *write* and to the entries of those two, and read *read*. With *must_switch*, raise StartRefused
    instead if the cause is the owner of one of *create* or of its entries. The given directories then become private,
    because the mode of a new file system is no decision to share it.
    """
    if os.geteuid() != 0 or (owner := find_owner(directories) or default_owner) is None:
        return
    from tierd.daemon.process_identity import switched_user  # imports ctypes

    try:
        may_give = not any(map(_has_foreign_link, directories))  # a derived path may depend on such a link
        given = [path for path in create if may_give and _is_unused(path) and _may_give(path, owner)]
        entries = (entry for path in (*create, *write) for entry in _foreign_entries(path, owner.uid))
        first = filter(os.path.exists, directories[:1])
        written = [path for path in (*first, *create, *write, *entries) if path not in given]
        needs = [(path, stat_nearest(path)[0], os.W_OK) for path in written]
        needs += [(path, path, os.R_OK) for path in (*_MODULES, *read) if os.path.exists(path)]
        with switched_user(*owner):
            denied = {path: (at, mode) for path, at, mode in needs if not os.access(at, mode, effective_ids=True)}
        if must_switch:
            _require_owner(create, [path for path, (_, mode) in denied.items() if mode == os.W_OK], owner)
        for at, mode in denied.values():
            raise PermissionError(f"that user cannot {'write' if mode == os.W_OK else 'read'} {at}")
        for path in given:
            try:
                _give_directory(path, owner, is_private=must_switch)
            except OSError:
                if must_switch:
                    _require_owner(create, [path], owner)
                raise
        click.get_current_context().with_resource(switched_user(*owner))
    except OSError as error:
        click.echo(f"warning: running as root; cannot run as user {user_name(owner.uid)}: {error}", err=True)


def find_owner(paths: Sequence[Path]) -> Owner | None:
    """Return the owner of the first path that is not root's. A missing path counts as its nearest parent."""
    return next((Owner(status.st_uid, status.st_gid) for _, status in map(stat_nearest, paths) if status.st_uid), None)


def _find_unit_owner(config: Path) -> Owner | None:
    """Return the user of the installed unit that serves *config*, unless that is root or does not exist."""
    from tierd.checks.doctor.service import UNIT_DIRECTORIES, find_unit, find_unit_user

    if (unit := find_unit(config, DEFAULT_CONFIG, UNIT_DIRECTORIES)) is None:
        return None
    try:
        user = find_unit_user(unit)
    except UsageError:
        return None
    return Owner(user.uid, user.gid) if user.uid else None


def _require_owner(directories: Sequence[Path], denied: Sequence[Path], owner: Owner) -> None:
    """Raise StartRefused if a change of owner would let *owner* write the *denied* *directories* or their entries.

    The commands have resolved paths, so that whoever runs them sees where a link leads.
    """
    foreign = [path for path in denied if _owner_uid(path) != owner.uid]
    unowned = [os.path.realpath(path) for path in directories if path in foreign]
    parents = {path.parent for path in foreign if path not in directories}
    filled = [os.path.realpath(path) for path in directories if path in parents]
    user, group = user_name(owner.uid), group_name(owner.gid)
    commands = [["install", "-d", "-m", "0700", "-o", user, "-g", group, *unowned]] if unowned else []
    commands += [["chown", "-R", f"{user}:{group}", *filled]] if filled else []
    if commands:
        script = " && ".join(advise_sudo() + shlex.join(words) for words in commands)
        raise StartRefused(
            f"user {user} cannot write to {', '.join(dict.fromkeys(unowned + filled))} or its contents, so the service "
            f"could not use what root recovers there. Run `{script}`, and repeat this command"
        )


def written_directories(settings: Settings) -> list[Path]:
    """Return every directory that a daemon with these settings creates and writes."""
    data = settings.data_dirs if mode_of(settings).owns_logs else ()  # otherwise in the state directory
    pins = settings.watch.pin_dirs if mode_of(settings).reads_broker_files else ()
    return [settings.state_dir, *data, *pins, *(file_bucket(settings) if mode_of(settings).writes_bucket else [])]


def input_paths(settings: Settings) -> list[Path]:
    """Return the paths that a command with these settings may read outside its own directories. Some do not exist."""
    paths = [*named_files(settings, is_written=False), *settings.watch.log_dirs, *file_bucket(settings)]
    if not file_bucket(settings):
        paths += [Path(value) for name, value in os.environ.items() if _FILE_VARIABLE.fullmatch(name)]
        if "AWS_ACCESS_KEY_ID" not in os.environ and not (settings.remote.url or "").startswith("az:"):
            paths += [Path(os.path.expanduser(f"~/.aws/{name}")) for name in ("credentials", "config")]
    return paths


def named_files(settings: Settings, *, is_written: bool) -> Iterator[Path]:
    """Yield the files that the settings name: the audit log, or else those that the daemon reads."""
    for field in daemon_settings():
        path = field.setting.path
        if not isinstance(field.setting.kind, FilePath | FilePaths) or ("audit" in path) != is_written:
            continue
        values = [get_value(field, settings)]
        if path.startswith("listener."):
            inner = replace(field, attributes=field.attributes[1:])
            values += [get_value(inner, listener) for listener in settings.listeners.values()]
        if path not in ("data", "state", "watch.log.dirs", "watch.pin.dir"):
            for value in values:
                yield from value if isinstance(value, tuple) else [value] if isinstance(value, Path) else []


def file_bucket(settings: Settings) -> list[Path]:
    """Return the directory of a `file:` bucket, or an empty list."""
    url = settings.remote.url or ""
    return [Path(url.removeprefix("file:"))] if url.startswith("file:") else []


def _runs_as_root(settings: Settings) -> bool:
    """Whether root has written the registry or, as the last daemon, a checkpoint. Other files may be root's too."""
    files = [settings.state_dir / REGISTRY, *(path / RECOVERY_POINT_CHECKPOINT for path in settings.data_dirs)]
    return any(_owner_uid(file) == 0 for file in files)


def _owner_uid(path: Path) -> int | None:
    try:
        return path.stat().st_uid
    except OSError:
        return None


def _foreign_entries(directory: Path, uid: int) -> list[Path]:
    """Return the entries of *directory* that belong to another user than *uid*."""
    return [entry for entry in _entries(directory) if _owner_uid(entry) not in (uid, None)]


def _entries(path: Path) -> list[Path]:
    return [entry for entry in path.iterdir() if entry.name != _LOST_AND_FOUND] if os.path.isdir(path) else []


def _is_unused(path: Path) -> bool:
    return not os.path.exists(path) or (is_directory(path) and not _entries(path))


def _components(path: Path) -> Iterator[os.stat_result]:
    """Yield the status of each existing component of *path*, as it is written and with its links resolved."""
    for form in (path, Path(os.path.realpath(path))):
        for component in (form, *form.parents):
            with suppress(OSError):
                yield component.lstat()


def _has_foreign_link(path: Path) -> bool:
    return any(stat.S_ISLNK(status.st_mode) and status.st_uid != 0 for status in _components(path))


def _is_controlled_by_root(path: Path) -> bool:
    """Whether no other user can create *path* or change where it leads."""
    return not stat_nearest(path)[1].st_mode & _SHARED_WRITE and all(
        status.st_uid == 0
        and (stat.S_ISLNK(status.st_mode) or status.st_mode & stat.S_ISVTX or not status.st_mode & _SHARED_WRITE)
        for status in _components(path)
    )


def _may_give(path: Path, owner: Owner) -> bool:
    if _is_controlled_by_root(path):
        return True
    try:
        with ExitStack() as stack:
            _open_mount_point(path, owner, stack)
    except OSError:
        return False
    return True


def _open_mount_point(path: Path, owner: Owner, stack: ExitStack) -> int:
    """Open *path* if it is an empty directory of root directly in a directory of *owner*, or else raise OSError.

    That user can change where the path leads at any time. So no link is followed below the part that root controls,
    and the checks apply to the descriptors. A user cannot move a directory of root to another parent.
    """
    path = path.absolute()
    trusted = next(filter(_is_controlled_by_root, path.parents), Path(path.anchor))
    parent = descriptor = os.open(trusted, os.O_RDONLY | os.O_DIRECTORY)
    stack.callback(os.close, descriptor)
    names = path.relative_to(trusted).parts
    for name in names:
        parent, descriptor = descriptor, os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
        stack.callback(os.close, descriptor)
    has_owners = (os.fstat(parent).st_uid, os.fstat(descriptor).st_uid) == (owner.uid, 0)
    if ".." in names or not has_owners or set(os.listdir(descriptor)) - {_LOST_AND_FOUND}:
        raise PermissionError(f"{path} is not an empty directory of root in a directory of that user")
    return descriptor


def _give_directory(path: Path, owner: Owner, *, is_private: bool) -> None:
    with ExitStack() as stack:
        target = _create_directory(path) if _is_controlled_by_root(path) else _open_mount_point(path, owner, stack)
        if is_private:
            os.chmod(target, 0o700)
        os.chown(target, *owner)


def _create_directory(path: Path) -> Path:
    for directory in reversed([directory for directory in path.parents if not path_exists(directory)]):
        directory.mkdir()
        directory.chmod(0o755)
    path.mkdir(0o700, exist_ok=True)
    return path
