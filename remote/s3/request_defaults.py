"""Adds the configured storage class, tag, server-side encryption and requester-pays parameters to S3 requests.

One botocore handler adds them to every operation that accepts them, so no request (part, HEAD, probe, listing) can omit
them.
"""

import base64
import binascii
import codecs
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from tierd.base.errors import UsageError
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, read_input_file
from tierd.config.s3 import CUSTOMER, KMS, NONE
from tierd.remote.features.segment_tag import ENCODED_TAG, is_segment_data
from tierd.remote.object_keys import WAL_SUFFIX, ObjectKind

if TYPE_CHECKING:
    from tierd.remote.s3.client import S3Options

_KEY_BYTES = 32
_KINDS = {ObjectKind.LOG: "log", ObjectKind.INDEXES: "indexes", ObjectKind.MANIFEST: "manifest", WAL_SUFFIX: "wal"}


class _Shape(Protocol):
    members: Mapping[str, Any]


class _Operation(Protocol):
    name: str
    input_shape: _Shape


class RequestDefaults:
    """A botocore `provide-client-params` handler. Thread-safe. Raises UsageError for an invalid SSE-C key."""

    def __init__(self, options: S3Options) -> None:
        self._defaults = _encryption_params(options)
        if options.requester_pays:
            self._defaults["RequestPayer"] = "requester"
        self._classes = dict(options.classes)
        self._tags_segments = options.tags_segments
        self._by_operation: dict[str, Mapping[str, Any]] = {}
        """The subset of the parameters that each operation accepts."""

    def __call__(self, params: dict[str, Any], model: _Operation, **_: object) -> None:
        """Add the defaults that *params* does not set."""
        members = model.input_shape.members
        defaults = self._by_operation.get(model.name)
        if defaults is None:
            defaults = {name: value for name, value in self._defaults.items() if name in members}
            self._by_operation[model.name] = defaults
        for name, value in defaults.items():
            params.setdefault(name, value)
        has_class = self._classes and "StorageClass" in members
        if has_class and (storage_class := self._classes.get(object_kind(params["Key"]))):
            params.setdefault("StorageClass", storage_class)
        if self._tags_segments and "Tagging" in members and is_segment_data(params.get("Key", "")):
            params.setdefault("Tagging", ENCODED_TAG)


def object_kind(key: str) -> str:
    """Return the kind of object that selects its storage class: log, indexes, manifest, wal or documents.

    No setting applies to the WAL. Its objects last for minutes, and every cheaper class bills at least 30 days.
    """
    return next((kind for suffix, kind in _KINDS.items() if key.endswith(suffix)), "documents")


def _encryption_params(options: S3Options) -> dict[str, Any]:
    """Return the encryption parameters for all operations."""
    if options.sse == NONE:
        return {}
    if options.sse == CUSTOMER:
        if options.customer_key_file is None:
            raise UsageError("remote.s3.sse.customer.key.file is required with remote.s3.sse.mode=customer")
        key = read_customer_key(options.customer_key_file)
        digest = hashlib.md5(key, usedforsecurity=False).digest()
        key_text, digest_text = (base64.b64encode(raw).decode("ascii") for raw in (key, digest))
        values = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": key_text, "SSECustomerKeyMD5": digest_text}
        return values | {f"CopySource{name}": value for name, value in values.items()}
    params: dict[str, Any] = {"ServerSideEncryption": options.sse}
    if options.kms_key_id is not None:
        params["SSEKMSKeyId"] = options.kms_key_id
    if options.sse == KMS[0]:
        params["BucketKeyEnabled"] = options.bucket_key
    return params


def read_customer_key(path: Path) -> bytes:
    """Read a key of 32 bytes, raw or in base64. Raise UsageError, which never quotes the file's content."""
    try:
        raw = read_input_file(path, MAX_CREDENTIAL_BYTES)
    except OSError as error:
        raise UsageError(f"remote.s3.sse.customer.key.file: {path}: {error.strerror}") from error
    if len(raw) != _KEY_BYTES:
        try:
            raw = base64.b64decode(raw.removeprefix(codecs.BOM_UTF8).strip(), validate=True)
        except binascii.Error:
            raw = b""
    if len(raw) != _KEY_BYTES:
        raise UsageError(f"remote.s3.sse.customer.key.file: {path} must contain a key of 32 bytes, raw or in base64")
    return raw
