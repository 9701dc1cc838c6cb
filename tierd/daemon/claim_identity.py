"""The identity under which this process claims the bucket (remote/LAYOUT.md). A copied data directory gets another."""

import os
import socket
from pathlib import Path

from tierd.base.ids import ID_BYTES, Uuid
from tierd.remote.metadata.claims import ClaimHolder
from tierd.tiering.model.options import RunIdentity

_MACHINE_ID = Path("/etc/machine-id")


def new_identity(directory_id: Uuid, inode: int) -> RunIdentity:
    """Return an identity with a new incarnation id. The host name substitutes for a missing machine id (containers)."""
    machine = _MACHINE_ID.read_text().strip() if _MACHINE_ID.exists() else ""
    host = socket.gethostname()
    holder = ClaimHolder(directory_id=str(directory_id), machine_id=machine or host, inode=inode)
    return RunIdentity(holder=holder, host=host, incarnation=Uuid(os.urandom(ID_BYTES)))
