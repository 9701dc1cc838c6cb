"""Decides from the journal and the ledger which versions a recovery needs, and checks guarantee 17."""

import json
import re

from kit.checkers.compressed_objects import decompress_log
from simulation.kernel import Violation, kernel
from simulation.watch_ledger import read_values

AGE_GUARD_MS = 86_400_000
_ALWAYS_NEEDED = re.compile(r"tierd/(archive|(topics|partitions|owner)/.*)\.json")
_HEAD = re.compile(r"tierd/partitions/([^/]+)/\d+\.json")
_SNAPSHOT = re.compile(r"tierd/(groups|kafka/groups|kafka/topics)/.*")


def list_harmful_writes(store, ledger):
    """Return the foreign writes that have superseded a version which is still needed, oldest first."""
    harmful = []
    own_objects = {}
    for write in store.journal:
        if not write.is_foreign:
            own_objects[write.key] = write.content and write.content.data
        elif (
            _hides_own_version(write)
            and _is_needed(write.key, own_objects, ledger)
            and not _deletes_spent_head(store, write, own_objects)
        ):
            harmful.append(write)
    return harmful


def _hides_own_version(write):
    old = write.previous
    is_copy = old.content and write.content and old.content.data == write.content.data
    return not old.is_foreign and old.content is not None and not is_copy


def _deletes_spent_head(store, write, own_objects):
    """A deleted topic's head without segments is needed only for its erasure, which a remaining version may record."""
    name = _HEAD.fullmatch(write.key)
    if name is None or write.content is not None:
        return False
    topic = json.loads(own_objects.get(f"tierd/topics/{name[1]}.json") or "{}")
    head = json.loads(write.previous.content.data)
    if topic.get("deleted_ms") is None or head["entries"] or head["pages"]:
        return False
    own = (other for other in store.journal if other.key == write.key and other.content and not other.is_foreign)
    remaining = (json.loads(other.content.data) for other in own if store.has_version(other))
    return any(all(other[field] == head[field] for field in head if field.startswith("erased_")) for other in remaining)


def _is_needed(key, own_objects, ledger):
    """*own_objects* has what tierd had last written to each key, or None after its delete."""
    folder = key.rpartition("/")[0]
    siblings = [other for other, data in own_objects.items() if data and other.startswith(f"{folder}/")]
    if _ALWAYS_NEEDED.fullmatch(key):
        return True
    if _SNAPSHOT.fullmatch(key):
        return key == max(siblings)
    if key.startswith("tierd/partitions/"):
        head = json.loads(own_objects.get(f"{folder}.json") or "{}")
        return any(page["page_id"] in key for page in head.get("pages", ()))
    if key.startswith("tierd/"):
        return False
    committed = (other.removesuffix(".rsm-manifest") for other in siblings if other.endswith(".rsm-manifest"))
    records = {stem: set(read_values(decompress_log(own_objects[f"{stem}.log"] or b""))) for stem in committed}
    sole_records = records.pop(key.rpartition(".")[0], set()).difference(*records.values())
    return any(not ledger.may_be_deleted(ledger.entries[value], kernel.now_ms) for _, value in sole_records)


def check_needed_versions_kept(store, ledger):
    for write in list_harmful_writes(store, ledger):
        if not store.has_version(write.previous) and not _is_replaced_by_erasure(store, ledger, write.key):
            raise Violation(f"17: {write.previous} was purged, although the foreign client superseded it")


def _is_replaced_by_erasure(store, ledger, key):
    """An erasure of keys destroys the versions of a replaced segment. Others must have the records that it keeps."""
    folder, log = key.rpartition("/")[0], f"{key.rpartition('.')[0]}.log"
    if not any(key.startswith(f"{erasure.topic}-") for erasure in ledger.key_erasures):
        return False
    own = (write for write in store.journal if write.content and not write.is_foreign)
    logs = [write for write in own if write.key.startswith(f"{folder}/") and write.key.endswith(".log")]
    lost = {value for write in logs if write.key == log for _, value in read_values(write.content.data)}
    others = (write for write in logs if write.key != log and store.has_version(write))
    lost -= {value for write in others for _, value in read_values(write.content.data)}
    return all(ledger.may_be_deleted(ledger.entries[value], kernel.now_ms) for value in lost)


def _deletes_record_of_erasure(store, write):
    """The last head of an erased and deleted topic must stay, because it hides the records at earlier times."""
    is_head = write.key.startswith("tierd/partitions/") and write.key.endswith(".json")
    if not is_head or write.content is not None:
        return False
    position = store.journal.index(write)
    earlier, later = (
        [other for other in writes if other.key == write.key and other.content]
        for writes in (store.journal[:position], store.journal[position:])
    )
    head = json.loads(earlier[-1].content.data) if earlier and not later else {}
    return bool(head.get("erased_to") or head.get("erased_all"))


def check_old_versions_purged(store, purge_ms):
    """Call it if every node has purged an undamaged bucket since *purge_ms*."""
    for write in (write for write in store.journal if write.listed_ms < purge_ms - AGE_GUARD_MS):
        if _deletes_record_of_erasure(store, write):
            continue
        marker = write if write.content is None else None
        for old in filter(None, (write.previous, marker)):
            if store.has_version(old):
                raise Violation(f"17: {old} has outlived a purge of an undamaged bucket")
            kernel.count("purged version of an undamaged bucket")
