"""The loops that compare the keys of partitions agree with Python's sets and lists."""

from array import array
from random import Random

from kit.harnesses.uncompiled import SCALE
from tierd.query.latest.shared_keys import group_hashes, has_repeated_hash, hash_table_keys

ROUNDS = 100 * SCALE


def test_results_are_those_of_sets_and_lists():
    random = Random(1)
    repeated = 0
    for _ in range(ROUNDS):
        table = {random.randbytes(random.randrange(4)): 0 for _ in range(random.randrange(60))}
        colliding = [random.randrange(-300, 300) << random.choice([0, 54]) for _ in range(random.randrange(40))]
        hashes = hash_table_keys(table) + array("q", colliding).tobytes()
        shift, mask = random.randrange(64), (1 << random.randrange(9)) - 1
        items = [*map(hash, table), *colliding]
        assert array("q", hashes).tolist() == items
        assert has_repeated_hash(hashes) == (len(set(items)) < len(items))
        groups = [[item for item in items if item >> shift & mask == number] for number in range(mask + 1)]
        assert [array("q", group).tolist() for group in group_hashes(hashes, shift, mask)] == groups
        repeated += has_repeated_hash(hashes)
    assert 0 < repeated < ROUNDS
