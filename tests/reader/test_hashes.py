"""The hashes and slices of the key index, compiled and uncompiled, also on mutated input."""

from array import array
from random import Random

from kit.harnesses.records import random_record
from kit.harnesses.uncompiled import SCALE, uncompiled
from tierd.base.errors import CorruptFile
from tierd.query.key_indexer import _hash_batch
from tierd.reader import key_hashes as module
from tierd.reader.key_hashes import Slicing, sort_distinct
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header

ROUNDS = 100 * SCALE
SECRET = bytes(range(16))


def same_result(work, *arguments):
    def run():
        try:
            return work(*arguments)
        except (CorruptFile, ValueError) as error:
            return str(error)

    compiled = run()
    with uncompiled():
        assert run() == compiled
    return compiled


def mutate(raw, random, start=0):
    at = random.randint(start, len(raw))
    return raw[:at] + random.randbytes(random.randrange(3)) + raw[at + random.randrange(3) :]


def test_the_hash_is_siphash():
    for length, expected in ((0, 0x726FDB47), (8, 0x93F5F579), (15, 0xA129CA61)):
        key = bytes(range(length))
        assert same_result(lambda key: module.hash_key(key, SECRET), key) == expected


def test_batches_have_the_same_hashes():
    random = Random(1)
    for _ in range(ROUNDS):
        records = [random_record(random, offset, value_bytes=20) for offset in range(random.randint(1, 5))]
        records[0].key = random.randbytes(random.randrange(300))
        batch = encode_batch(records, codec=random.choice([0, 0, 0, 1, 2, 3, 4]))
        header = parse_header(batch)
        if random.random() < 0.5:
            batch = mutate(batch, random, HEADER_BYTES).ljust(len(batch), b"\0")[: len(batch)]
        same_result(lambda *args: module.sort_distinct(_hash_batch(*args)), memoryview(batch), header, SECRET)


def pack(layout, hashes):
    return module.Slicing(*layout).pack(hashes)


def unpack(layout, slices):
    return module.Slicing(*layout).unpack(slices)


def test_slices_are_the_same_and_survive_a_merge():
    random = Random(2)
    for round_number in range(ROUNDS):
        sizes = [random.choice([0, 1, 2, 30]) for _ in range(random.randint(1, 5))] + [33_000] * (not round_number)
        hashes = [sort_distinct(random.randbytes(4 * size) + b"\xff" * 4 * (size % 2)) for size in sizes]
        layout = [len(item) // 4 for item in hashes], random.choice([0, 1, 4]) if round_number else 12
        slicing, slices = Slicing(*layout), same_result(pack, layout, hashes)
        assert slicing.pack(same_result(unpack, layout, slices)) == slices
        for number, of_range in enumerate(hashes):
            for key_hash in array("I", of_range)[-2:]:
                assert number in slicing.find(slices[slicing.slice_of(key_hash)], key_hash)
        at = random.randrange(len(slices))
        slices[at] = mutate(slices[at], random)
        same_result(unpack, layout, slices)


def test_hashes_are_sorted_and_distinct():
    random = Random(3)
    for _ in range(ROUNDS):
        items = [random.getrandbits(32) & random.choice([2**32 - 1, 0x01010101]) for _ in range(random.randrange(60))]
        assert array("I", sort_distinct(array("I", items).tobytes())).tolist() == sorted(set(items))
