"""Small partition directories without topic ids, as Kafka 2.8 writes them."""

import shutil
import struct
import zlib
from itertools import pairwise

from tierd.storage.format import file_names
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

START_MS = 1_700_000_000_000


def make_batch(offset, content="a", *, epoch=0, records=1):
    batch = [Record(at, START_MS + at, None, f"{content}{at}".encode()) for at in range(offset, offset + records)]
    return encode_batch(batch, leader_epoch=epoch)


def make_v1_message(offset, content="a"):
    value = f"{content}{offset}".encode()
    body = struct.pack(">bbqii", 1, 0, START_MS + offset, -1, len(value)) + value
    return struct.pack(">qiI", offset, len(body) + 4, zlib.crc32(body)) + body


def write_segments(directory, bounds, content="a", encode=make_batch):
    """Replace the segments of *directory* with one for each pair of *bounds*. Every batch has one record."""
    directory.mkdir(parents=True, exist_ok=True)
    for path in directory.glob("0*"):
        path.unlink()
    for base, stop in pairwise(bounds):
        (directory / file_names.log_file(base)).write_bytes(b"".join(encode(at, content) for at in range(base, stop)))
    (directory / file_names.LEADER_EPOCH_CHECKPOINT).write_text(f"0\n1\n0 {bounds[0]}\n")
    return directory


def recreate(directory, bounds, content="b"):
    """Delete *directory* and create it again. The file system usually reuses its inode number."""
    shutil.rmtree(directory)
    return write_segments(directory, bounds, content)
