"""The two things that `tierd replay` is compared with: a loop that sends batches from memory, and an earlier commit."""

import struct
import subprocess
import sysconfig
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path

from bench import raw_client
from bench.raw_client import compact, uvarint

_REPOSITORY = Path(__file__).parents[2]


def encode_frames(topic: str, batches: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Return Produce requests for the *batches* of each partition. A request has one batch of every partition."""
    frames = []
    for row in zip_longest(*batches):
        entries = [  # a producer sends base offset 0
            struct.pack(">i", partition) + uvarint(len(batch) + 1) + bytes(8) + batch[8:] + b"\0"
            for partition, batch in enumerate(row)
            if batch is not None
        ]
        topics = uvarint(2) + compact(topic) + uvarint(len(entries) + 1) + b"".join(entries) + b"\0"
        frames.append(raw_client.frame(raw_client.PRODUCE, 9, b"\0" + struct.pack(">hi", -1, 30_000) + topics + b"\0"))
    return frames


def build_commit(commit: str, directory: Path) -> Path:
    """Extract *commit* into the new *directory*, compile its C module, and return *directory*."""
    directory.mkdir()
    archive = subprocess.run(["git", "-C", _REPOSITORY, "archive", commit], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-xC", directory], input=archive.stdout, check=True)
    native = directory / "tierd" / "native"
    flags = ["-O2", "-fwrapv", "-fvisibility=hidden", "-shared", "-fPIC", f"-I{sysconfig.get_path('include')}"]
    subprocess.run(["cc", *flags, *native.glob("*.c"), "-o", native / "_compiled.so"], check=True)
    return directory
