"""The limit that MinIO and SeaweedFS put on one component of a key, and what it means for topic names.

The key layout is shared with Aiven's plugin, so long names are not shortened. AWS S3 and `file:` have no such limit.
"""

import secrets

from tierd.base.ids import ID_CHARS
from tierd.remote.crc import crc32c
from tierd.remote.errors import RequestRefused
from tierd.remote.object_keys import PROBE_PREFIX, Keys
from tierd.remote.store import ObjectStore

MAX_COMPONENT_BYTES = 255
_ADDED_BYTES = len("-") + ID_CHARS + len(".json")
"""The longest component that contains a topic name is the name of the topic file, `<topic>-<id>.json`."""
MAX_PORTABLE_TOPIC_CHARS = MAX_COMPONENT_BYTES - _ADDED_BYTES
"""Topic names up to this length can be archived on every supported server."""
LIMIT_EXPLANATION = (
    f"the object store limits each component of a key to {MAX_COMPONENT_BYTES} bytes, so it can archive only topics"
    f" whose name has at most {MAX_PORTABLE_TOPIC_CHARS} characters"
)
_LIMIT_CODES = frozenset({"XMinioInvalidObjectName", "KeyTooLongError", "KeyTooLong", "InvalidObjectName"})


def is_limit_error(key: str, code: str) -> bool:
    """Whether the S3 error *code* for a request on *key* means that a component of the key is too long."""
    return code in _LIMIT_CODES and any(len(part.encode()) > MAX_COMPONENT_BYTES for part in key.split("/"))


def check_topic_name(store: ObjectStore, keys: Keys, topic: str) -> str | None:
    """Explain why the server cannot store the objects of *topic*, or return None if it can.

    For a long name this writes and deletes a probe object. Blocking. Raises RemoteUnavailable, RequestRefused.
    """
    if len(topic) <= MAX_PORTABLE_TOPIC_CHARS:
        return None
    key = keys.own_folder + f"{PROBE_PREFIX}{secrets.token_hex(8)}".ljust(len(topic) + _ADDED_BYTES, "x")
    try:
        store.put(key, b"", crc32c=crc32c(b""))
    except RequestRefused as error:
        if is_limit_error(key, error.code):
            return LIMIT_EXPLANATION
        raise
    store.delete([key])  # the sweep removes a probe object that remains
    return None
