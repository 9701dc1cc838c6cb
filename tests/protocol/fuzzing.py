"""Fuzzes the request decoders with mutations of recorded requests. Each must decode or raise BadFrame.

`python -m wire.fuzzing SEED COUNT` (with tests/ on the path) decodes COUNT requests and prints the results.
"""

import json
import random
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from protocol.frames import recorded
from tierd.protocol.codes import ApiKey, BadFrame, is_served
from tierd.protocol.fetch import decode_fetch
from tierd.protocol.generic_codec import decode_control
from tierd.protocol.primitives import parse_request_header
from tierd.protocol.produce import decode_produce

LARGEST: Final = 4096
"""Recorded requests are cut to this, so that mutations hit fields rather than records."""
BOUNDARY_VALUES: Final = [
    b"\0",
    b"\xff",
    b"\x7f",
    b"\x80",
    b"\xff\xff\xff\xff",
    b"\x7f\xff\xff\xff",
    b"\x80\0\0\0",
    b"\xff\xff\xff\xff\x0f",
]


@dataclass(frozen=True, slots=True)
class FuzzResult:
    """The results of a run. *longest_s* is the CPU time of the slowest request, and *grown_bytes* the memory growth."""

    decoded: int
    refused: int
    longest_s: float
    grown_bytes: int


def mutate(raw: bytes, rng: random.Random) -> bytes:
    frame = bytearray(raw)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(frame) + 1)
        match rng.randrange(4):
            case 0:
                frame[at : at + 1] = bytes([rng.randrange(256)])
            case 1:
                piece = rng.choice(BOUNDARY_VALUES)
                frame[at : at + len(piece)] = piece
            case 2:
                del frame[at : at + rng.randint(1, 9)]
            case _:
                frame[at:at] = frame[: rng.randint(1, 30)]
        if not frame:
            frame = bytearray(raw)
    return bytes(frame)


def hostile(seeds: Sequence[bytes], rng: random.Random) -> bytes:
    """Return one request: usually mutated, otherwise unchanged, truncated, spliced, nested, or a header with noise."""
    seed = rng.choice(seeds)
    match rng.randrange(10):
        case 0:
            return seed
        case 1:
            other = rng.choice(seeds)
            return seed[: rng.randint(0, len(seed))] + other[rng.randint(0, len(other)) :]
        case 2:
            return seed[: rng.randint(0, len(seed))]
        case 3:
            at = rng.randint(8, len(seed))
            return seed[:at] + len(seed).to_bytes(4, "big") + seed + seed[at:]
        case 4:
            return seed[: rng.randint(4, min(20, len(seed)))] + rng.randbytes(rng.randint(0, 60))
        case _:
            return mutate(seed, rng)


def seeds() -> list[bytes]:
    """Return one request per API and version, so that all are tried equally often."""
    by_version = {(frame.api_key, frame.version): frame.raw[:LARGEST] for frame in recorded("request")}
    return list(by_version.values())


def decode(frame: memoryview) -> object:
    """Decode a frame as the broker does."""
    header, position = parse_request_header(frame)
    if not is_served(header.api_key, header.version):
        return None
    if header.api_key == ApiKey.PRODUCE:
        return decode_produce(frame, position, header.version)
    if header.api_key == ApiKey.FETCH:
        return decode_fetch(frame, position, header.version)
    return decode_control(header.api_key, header.version, frame[position:])


def fuzz(seed: int, count: int) -> FuzzResult:
    rng = random.Random(seed)
    known = seeds()
    refused, longest_s = 0, 0.0
    before = _peak_bytes()
    now = time.process_time()
    for _ in range(count):
        frame = hostile(known, rng)
        begun = now
        try:
            decode(memoryview(frame))
        except BadFrame:
            refused += 1
        now = time.process_time()
        longest_s = max(longest_s, now - begun)
    return FuzzResult(count - refused, refused, longest_s, _peak_bytes() - before)


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def fuzz_in_parallel(seeds: Sequence[int], count: int) -> list[FuzzResult]:
    """Fuzz *count* requests in one process per seed. A failing process prints its error to stderr."""
    root = Path(__file__).resolve().parents[2]
    command = [sys.executable, "-m", "protocol.fuzzing"]
    env = {"PYTHONPATH": f"{root / 'tests'}:{root}"}
    running = [subprocess.Popen([*command, str(s), str(count)], stdout=subprocess.PIPE, env=env) for s in seeds]
    outputs = [process.communicate()[0] for process in running]
    assert [process.returncode for process in running] == [0] * len(running), seeds
    return [FuzzResult(**json.loads(line)) for line in outputs]


if __name__ == "__main__":
    print(json.dumps(asdict(fuzz(int(sys.argv[1]), int(sys.argv[2])))))
