"""The names and ids of the topics that keep displaced records (PROTOCOLS.md, "Displaced records"). No I/O.

Records are displaced when Kafka truncates a log below the end of its archive, or a promotion ends it at the cut. They
move to a topic of another name, so that no release takes them for the log. That name ends with a part of the topic's
id, by which it is recognized.
"""

import hashlib
import re
from collections.abc import Iterator
from itertools import count

from tierd.base.ids import Uuid
from tierd.remote.metadata.topic_histories import hash_id

_MARKER = ".displaced-"
_HEX_CHARS = 8
_MAX_STEM_CHARS = 208
"""Keeps the name within 227 characters, which every server accepts in a key."""
_SHARED_CHARS = _MAX_STEM_CHARS - _HEX_CHARS - 1
_ID_SUFFIX = re.compile(rf"({re.escape(_MARKER)}\w{{{_HEX_CHARS}}}|\.[\w-]{{22}})\Z")


def displaced_id(origin_id: Uuid, election_epoch: int, attempt: int) -> Uuid:
    """Partitions that are truncated in the same leader epoch, as by the loss of a disk, share one displaced topic."""
    return hash_id(origin_id.raw + f"displaced {election_epoch} {attempt}".encode())


def cut_id(origin_id: Uuid, cut_ms: int) -> Uuid:
    """Return the id of the displaced topic for the records after the cut at which a promotion continues a topic."""
    return hash_id(origin_id.raw + f"cut {cut_ms}".encode())


def reused_ids(origin_id: Uuid, epoch: int) -> Iterator[Uuid]:
    """Yield the ids of the displaced topics for the records that Kafka has written at erased offsets in *epoch*."""
    return (hash_id(origin_id.raw + f"reused {epoch} {attempt}".encode()) for attempt in count())


def displaced_name(origin: str, topic_id: Uuid) -> str:
    """Return the name of the topic *topic_id*, which keeps records that were displaced from the topic *origin*."""
    stem = origin
    if len(origin) > _MAX_STEM_CHARS:
        stem = f"{origin[:_SHARED_CHARS]}-{hashlib.sha256(origin.encode()).hexdigest()[:_HEX_CHARS]}"
    return stem + _suffix(topic_id)


def displaced_prefix(origin: str) -> str:
    """Return a prefix of both the name *origin* and the names of its displaced topics."""
    return origin[:_SHARED_CHARS]


def is_displaced(topic: str, topic_id: Uuid) -> bool:
    """Return whether the topic keeps displaced records. A Kafka topic that was given the same name has another id."""
    return _MARKER in topic and topic.endswith(_suffix(topic_id))


def is_displaced_from(origin: str, topic: str, topic_id: Uuid) -> bool:
    """Return whether the topic keeps records that were displaced from a topic named *origin*."""
    return _MARKER in topic and topic == displaced_name(origin, topic_id)


def find_origin(topic: str, topic_id: Uuid) -> str | None:
    """Return the name under which a displaced topic's records were written, or those of an earlier topic, `NAME.ID`.

    The name of a displaced topic has only the start of a very long one.
    """
    suffixes = (_suffix(topic_id), f".{topic_id}")
    return next((topic.removesuffix(suffix) for suffix in suffixes if topic.endswith(suffix)), None)


def may_have_origin(topic: str) -> bool:
    """Return whether a topic of this name could have an id for which `find_origin` returns a name."""
    return _ID_SUFFIX.search(topic) is not None


def _suffix(topic_id: Uuid) -> str:
    return _MARKER + topic_id.raw.hex()[:_HEX_CHARS]
