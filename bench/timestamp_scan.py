"""`python -m bench.timestamp_scan`: the CPU time that finding the smallest timestamp adds to an upload."""

import random
import struct
import time

from bench.archive.workload import make_events
from bench.measure import describe_machine
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.compression import Codec
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.log_object import STEP_BYTES

_BATCHES = ((200, 75), (200, 4500), (1024, 16), (1024, 64))
"""The size of a record, and the number of records in a batch."""
_CODECS = (Codec.NONE, Codec.LZ4, Codec.ZSTD, Codec.GZIP)
_UNCOMPRESSED_BYTES = 16_000_000
_ROUNDS = 5


def main() -> None:
    print(f"{describe_machine()}. The highest of {len(_BATCHES)} batch sizes.\n")
    print("| Codec | Added CPU ms per stored MB |\n|---|---|")
    for codec in _CODECS:
        print(f"| {codec.name.lower()} | {max(_measure(*batch, codec) for batch in _BATCHES):.1f} |", flush=True)


def _measure(record_bytes: int, count: int, codec: Codec) -> float:
    records, log = make_events(random.Random(1), count, record_bytes), bytearray()
    batch, batches = encode_batch(records, codec=codec), _UNCOMPRESSED_BYTES // (record_bytes * count)
    for number in range(batches):
        log += struct.pack(">q", number * count) + batch[8:]
    without_s, with_s = (min(_validate(memoryview(log), scan) for _ in range(_ROUNDS)) for scan in (False, True))
    return (with_s - without_s) * 1e9 / len(log)


def _validate(log: memoryview, scan: bool) -> float:
    validator = BatchValidator(0, len(log), "log", scan_timestamps=scan)
    started_s = time.thread_time()
    for position in range(0, len(log), STEP_BYTES):
        validator.feed(log[position : position + STEP_BYTES])
    if scan and validator.smallest_ms is None:
        raise RuntimeError("the scan reached its work limit")
    return time.thread_time() - started_s


if __name__ == "__main__":
    main()
