"""The identity that a run writes into its claim. `tiering/core/ownership.py` explains the whole rule.

A startup continues the newest claim without a takeover only if it is the same *holder*. So a restart must be the same
holder, and a copy of the data directory, which could run beside the original, must be another:

    Event                                                     directory_id   inode       machine_id
    Restart, or a rename within the file system               same           same        same
    New data directory                                        differs
    Copy or restored backup in a new directory                same           differs
    The disk is moved to another machine                      same           same        differs
    Clone of the whole machine, with its /etc/machine-id      same           same        same

The last case is indistinguishable from a restart after a crash, so every such restart fences the run before it. The
clone thus stops the original, and continues after everything that the original has uploaded.

The *incarnation* is random, and tells the runs of one holder apart.
"""

import os
import socket
from pathlib import Path

from tierd.base.files import path_exists
from tierd.base.ids import ID_BYTES, Uuid
from tierd.remote.metadata.claims import ClaimHolder
from tierd.tiering.model.options import RunIdentity

_MACHINE_ID = Path("/etc/machine-id")


def new_identity(directory_id: Uuid, inode: int) -> RunIdentity:
    """Return the identity with which this run claims the bucket: data directory, machine and a random incarnation id.

    The host name substitutes for a missing machine id, as in containers.
    """
    host = socket.gethostname()
    holder = ClaimHolder(directory_id=str(directory_id), machine_id=_read_machine_id() or host, inode=inode)
    return RunIdentity(holder=holder, host=host, incarnation=Uuid(os.urandom(ID_BYTES)))


def _read_machine_id() -> str:
    return _MACHINE_ID.read_text().strip() if path_exists(_MACHINE_ID) else ""
