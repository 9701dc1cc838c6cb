"""Finds out how a service can run the tierd that is running now."""

import os
import site
import sys
from dataclasses import dataclass
from pathlib import Path

import tierd
from tierd.base.files import is_directory, is_regular_file, path_exists
from tierd.cli.commands.init.unit import PACKAGED_SCRIPT

_PACKAGED_UNIT = Path("/lib/systemd/system/tierd.service")


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    command: tuple[str, ...]
    python_path: tuple[Path, ...] = ()
    """The directories that this process imports from, but that another user's interpreter would not search."""
    directories: tuple[Path, ...] = ()
    """Where the interpreter, tierd and its dependencies are stored."""
    is_packaged: bool = False
    """Whether a system package has installed tierd together with its units."""


def find_program() -> Program:
    """Return the `tierd` script with its links resolved, as pipx needs, or else this interpreter with `-m tierd`."""
    script, python = Path(os.path.realpath(sys.argv[0])), Path(sys.executable)
    if script == PACKAGED_SCRIPT and path_exists(_PACKAGED_UNIT):
        return Program(command=(str(script),), is_packaged=True)
    is_script = script.name == "tierd" and is_regular_file(script)
    sources = Path(tierd.__file__).parent.parent
    searched = [Path(entry).absolute() for entry in sys.path]
    private = {Path(entry).absolute() for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry}
    private.add(Path(site.getusersitepackages()))
    if not is_script and not sys.flags.safe_path and searched[0] == sources:
        private.add(sources)  # `python -m tierd` in a checkout
    directories = [Path(sys.prefix), Path(sys.base_prefix), sources, *(script.parent,) * is_script]
    if python.is_symlink() and python.readlink().is_absolute():
        directories.append(python.readlink().parent.parent)
    directories += [path for path in searched if path in private or path.name == "site-packages"]
    return Program(
        command=(str(script),) if is_script else (str(python), "-P", "-m", "tierd"),
        python_path=tuple(dict.fromkeys(path for path in searched if path in private)),
        directories=tuple(path for path in directories if is_directory(path)),
    )
