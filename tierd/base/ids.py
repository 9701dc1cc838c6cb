"""Identifiers of topics and partitions. A `Uuid` is written as in Kafka: 22 characters of unpadded URL-safe base64."""

import base64
import binascii
from dataclasses import dataclass
from functools import lru_cache
from typing import Self

ID_BYTES = 16
ID_CHARS = 22
_FROM_URL_SAFE = str.maketrans("-_+/", "+/??")


@dataclass(frozen=True, slots=True, order=True)
class Uuid:
    """A topic, segment, directory or cluster id."""

    raw: bytes

    def __post_init__(self) -> None:
        if len(self.raw) != ID_BYTES:
            raise ValueError(f"an id must have {ID_BYTES} bytes, got {len(self.raw)}")

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(self.raw)[:ID_CHARS].decode("ascii")

    def __reduce__(self) -> tuple[object, ...]:
        return _intern_id, (self.raw,)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an id in Kafka's text form. Raise ValueError unless *text* is exactly 22 characters of URL-safe
        base64."""
        if len(text) != ID_CHARS:
            raise ValueError(f"an id must have {ID_CHARS} characters, got {text!r}")
        try:
            return cls(binascii.a2b_base64(text.translate(_FROM_URL_SAFE) + "==", strict_mode=True))
        except binascii.Error as error:
            raise ValueError(f"invalid id {text!r}: {error}") from error


@lru_cache(256)
def _intern_id(raw: bytes) -> Uuid:
    """Unpickle an id, so that the partitions of a topic share it even if each comes in its own message."""
    return Uuid(raw)


NO_ID = Uuid(bytes(ID_BYTES))
"""The zero id, which means "no id" in the protocol and in Kafka's records."""


@dataclass(frozen=True, slots=True, order=True)
class TopicPartition:
    """A partition identified by topic name, as clients use it."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


@dataclass(frozen=True, slots=True, order=True)
class PartitionId:
    """A partition identified by topic id, as in the catalog and the bucket. Names can be reused, but ids never are."""

    topic_id: Uuid
    partition: int

    def __hash__(self) -> int:
        return hash(((self.topic_id.raw,), self.partition))  # the generated method would also call that of `Uuid`

    def __str__(self) -> str:
        return f"{self.topic_id}-{self.partition}"

    @classmethod
    def parse(cls, text: str) -> Self:
        return cls(Uuid.parse(text[:ID_CHARS]), int(text[ID_CHARS + 1 :]))
