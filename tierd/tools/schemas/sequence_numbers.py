"""Redpanda's schema registry puts the offset that it expects for a record into its key, as `seq`. No I/O."""

import json
from collections.abc import Mapping
from typing import Any

_WRITER_FIELDS = ("seq", "node")


def is_out_of_sequence(key: Mapping[str, Any], value: bytes | None, offset: int) -> bool:
    """Whether the registry ignores the record as a write that lost a race. It applies every tombstone."""
    return bool(value) and key.get("seq") not in (None, offset)


def encode_without_sequence(key: Mapping[str, Any]) -> bytes:
    """Return the key as other registries write it, which Redpanda accepts at any offset."""
    fields = {name: item for name, item in key.items() if name not in _WRITER_FIELDS}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")
