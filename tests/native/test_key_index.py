"""The compiled functions of the key index give the same results and errors as the Python code."""

import os
from array import array
from random import Random

import pytest

from kit.harnesses.records import random_record
from tierd import native
from tierd.archive.key_index.hashes import Slicing, hash_key, sort_distinct
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.tiering.indexing.range_hasher import _hash_batch

pytestmark = pytest.mark.skipif(native.compiled is None, reason="the extension module is not built")

ROUNDS = 100 * int(os.environ.get("TIERD_FUZZ_SCALE", "1"))
SECRET = bytes(range(16))


def same_result(monkeypatch, work, *arguments):
    def run():
        try:
            return work(*arguments)
        except (CorruptFile, ValueError) as error:
            return str(error)

    compiled = run()
    with monkeypatch.context() as patch:
        patch.setattr(native, "compiled", None)
        assert run() == compiled
    return compiled


def mutate(raw, random, start=0):
    at = random.randint(start, len(raw))
    return raw[:at] + random.randbytes(random.randrange(3)) + raw[at + random.randrange(3) :]


def test_the_hash_is_siphash():
    for length, expected in ((0, 0x726FDB47), (8, 0x93F5F579), (15, 0xA129CA61)):
        key = bytes(range(length))
        assert (hash_key(key, SECRET), native.compiled.hash_key(key, SECRET)) == (expected, expected)


def test_batches_have_the_same_hashes(monkeypatch):
    random = Random(1)
    for _ in range(ROUNDS):
        records = [random_record(random, offset, value_bytes=20) for offset in range(random.randint(1, 5))]
        records[0].key = random.randbytes(random.randrange(300))
        batch = encode_batch(records, codec=random.choice([0, 0, 0, 1, 2, 3, 4]))
        header = parse_header(batch)
        if random.random() < 0.5:
            batch = mutate(batch, random, HEADER_BYTES).ljust(len(batch), b"\0")[: len(batch)]
        same_result(monkeypatch, lambda *args: sort_distinct(_hash_batch(*args)), memoryview(batch), header, SECRET)


def test_slices_are_the_same_and_survive_a_merge(monkeypatch):
    random = Random(2)
    for round_number in range(ROUNDS):
        sizes = [random.choice([0, 1, 2, 30]) for _ in range(random.randint(1, 5))] + [33_000] * (not round_number)
        hashes = [sort_distinct(random.randbytes(4 * size) + b"\xff" * 4 * (size % 2)) for size in sizes]
        slicing = Slicing([len(item) // 4 for item in hashes], random.choice([0, 1, 4]) if round_number else 12)
        slices = same_result(monkeypatch, slicing.pack, hashes)
        assert slicing.pack(same_result(monkeypatch, slicing.unpack, slices)) == slices
        for number, of_range in enumerate(hashes):
            for key_hash in array("I", of_range)[-2:]:
                assert number in slicing.find(slices[slicing.slice_of(key_hash)], key_hash)
        at = random.randrange(len(slices))
        slices[at] = mutate(slices[at], random)
        same_result(monkeypatch, slicing.unpack, slices)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("hash_key", (b"k", b"short")),
        ("sort_distinct_hashes", ("text",)),
        ("pack_hashes", ((b"1234",), b"\x21", 0)),
        ("pack_hashes", ((b"1234",), b"\x01", 13)),
        ("pack_hashes", ((None,), b"\x11", 0)),
        ("pack_hashes", ((), b"\x11", 0)),
        ("unpack_hashes", ((b"",), b"\x11", 1, bytes(4))),
        ("unpack_hashes", ((b"",), b"\x11", 200, bytes(4))),
        ("unpack_hashes", ((b"",), b"\x11", 0, bytes(8))),
    ],
)
def test_invalid_arguments_are_refused(name, arguments):
    with pytest.raises(ValueError, match=r"invalid|expected"):
        getattr(native.compiled, name)(*arguments)
