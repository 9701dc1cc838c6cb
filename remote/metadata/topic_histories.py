"""The ids of the histories that a mirror keeps of one topic of its source (PROTOCOLS.md, "Mirror mode")."""

import hashlib

from tierd.base.ids import ID_BYTES, Uuid


def hash_id(seed: bytes) -> Uuid:
    """Clears the first bit, so that the id cannot start with '-', which tools would take for an option."""
    digest = hashlib.sha256(seed).digest()
    return Uuid(bytes([digest[0] & 0x7F]) + digest[1:ID_BYTES])


def next_history_id(topic_id: Uuid) -> Uuid:
    """Return the id under which `tierd refetch` fetches the topic with *topic_id* again."""
    return hash_id(topic_id.raw)
