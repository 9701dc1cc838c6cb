"""The requests of the loop that `tierd replay` is compared with, which sends batches from memory."""

import struct
from collections.abc import Mapping, Sequence
from itertools import zip_longest

from bench import raw_client
from bench.raw_client import compact, uvarint


def encode_frames(topic: str, batches: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Return Produce requests for the *batches* of each partition. A request has one batch of every partition."""
    return [
        encode_frame(topic, {partition: batch for partition, batch in enumerate(row) if batch is not None})
        for row in zip_longest(*batches)
    ]


def encode_frame(topic: str, batches: Mapping[int, bytes]) -> bytes:
    """Return one Produce request with a batch for each partition in *batches*."""
    entries = [  # a producer sends base offset 0
        struct.pack(">i", partition) + uvarint(len(batch) + 1) + bytes(8) + batch[8:] + b"\0"
        for partition, batch in batches.items()
    ]
    topics = uvarint(2) + compact(topic) + uvarint(len(entries) + 1) + b"".join(entries) + b"\0"
    return raw_client.frame(raw_client.PRODUCE, 9, b"\0" + struct.pack(">hi", -1, 30_000) + topics + b"\0")
