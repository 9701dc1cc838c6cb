"""Creates the boto3 client, with botocore's own retries and payload checksums turned off."""

import base64
import binascii
import codecs
import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import boto3
import botocore.exceptions
import botocore.session
import botocore.utils
from botocore.config import Config
from botocore.hooks import HierarchicalEmitter

from tierd.base.clock import SystemClock
from tierd.base.errors import UsageError
from tierd.base.files import is_directory, is_regular_file, path_exists
from tierd.config.bucket import CUSTOMER, KMS, NONE
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, read_input_file
from tierd.config.model import RemoteSettings
from tierd.config.validation import is_cleartext
from tierd.remote.features.bucket_config import ENCODED_TAG, is_segment_data
from tierd.remote.object_keys import WAL_SUFFIX, ObjectKind
from tierd.remote.stores.s3.credentials import CredentialCache, CredentialChain
from tierd.remote.stores.s3.error_mapping import install_connection_classes
from tierd.remote.stores.s3.lifecycle_rules import LIFECYCLE_FORMAT
from tierd.remote.stores.s3.responses import (
    LOCK_FORMAT,
    VERSIONING_FORMAT,
    check_version_response,
    reject_html_page,
    replace_checksum_with_md5,
)
from tierd.remote.transfer.concurrency import MAX_CONCURRENCY

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

CONNECT_TIMEOUT_S = 5.0
_DEFAULT_REGION = "us-east-1"
_CHECKSUM_MODE = "tierd_checksum_mode"


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Options:
    """How to connect to S3. A None falls back to the standard AWS sources: environment, profile and instance role."""

    endpoint: str | None = None
    region: str | None = None
    path_style: bool | None = None
    """None means virtual-hosted URLs if `endpoint` is set, and otherwise the choice of the profile or of botocore."""
    profile: str | None = None
    access_key_id: str | None = None
    secret_access_key: str | None = field(default=None, repr=False)
    session_token: str | None = field(default=None, repr=False)
    ca_bundle: Path | None = None
    timeout_ms: int = 30_000
    requester_pays: bool = False
    proxy: str | None = None
    """The value `none` disables the proxy even if the environment sets one."""
    sse: str = NONE
    kms_key_id: str | None = None
    bucket_key: bool = True
    customer_key_file: Path | None = None
    classes: Mapping[str, str] = field(default_factory=dict)
    """The storage class for each kind of object: log, indexes, manifest and documents."""
    tags_segments: bool = False
    connections: int = 2 * MAX_CONCURRENCY
    """The size of the connection pool. Requests beyond it use a temporary connection."""
    allow_unconditional_writes: bool = False

    @classmethod
    def of(cls, remote: RemoteSettings) -> S3Options:
        """Build the options from the `[remote]` section."""
        s3 = remote.s3
        return cls(
            endpoint=s3.endpoint,
            region=s3.region,
            path_style=s3.path_style if s3.endpoint is None else s3.use_path_style,
            profile=s3.profile,
            access_key_id=s3.access_key_id,
            secret_access_key=s3.secret_access_key.get_secret_value() if s3.secret_access_key else None,
            session_token=s3.session_token.get_secret_value() if s3.session_token else None,
            ca_bundle=s3.ca_bundle,
            requester_pays=s3.requester_pays,
            proxy=s3.proxy,
            sse=s3.sse.mode,
            kms_key_id=s3.sse.kms_key_id,
            bucket_key=s3.sse.bucket_key,
            customer_key_file=s3.sse.customer_key_file,
            classes={kind: name for kind, name in s3.storage_class if name is not None},
            tags_segments=remote.tags_segments,
            timeout_ms=remote.request_timeout_ms,
            allow_unconditional_writes=s3.allow_unconditional_writes,
        )


def make_client(options: S3Options, _credentials: CredentialCache | None = None) -> S3Client:
    """Create a client without sending a request. Raise UsageError for an invalid profile, endpoint or SSE-C key."""
    request_defaults = RequestDefaults(options)
    _check_ca_bundle(options.ca_bundle)
    timeout_s = options.timeout_ms / 1000
    transport = Config(
        connect_timeout=min(timeout_s, CONNECT_TIMEOUT_S),
        read_timeout=timeout_s,
        retries={"total_max_attempts": 1, "mode": "standard"},
        proxies=_proxies(options.proxy),
    )
    config = Config(
        signature_version="s3v4",
        max_pool_connections=options.connections,
        # tierd checks CRC-32C itself. botocore's checksum costs another pass and breaks some servers' ranged reads.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        tcp_keepalive=True,
        s3=_s3_config(options),
    )
    events = HierarchicalEmitter()
    core = botocore.session.Session(event_hooks=events)
    core.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=parse_time)
    loader = core.get_component("data_loader")  # it would scan the folders of 400 services twice to check one name
    loader.list_available_services = lambda type_name: os.listdir(loader.BUILTIN_DATA_PATH)
    try:
        session = boto3.session.Session(
            botocore_session=core,
            aws_access_key_id=options.access_key_id,
            aws_secret_access_key=options.secret_access_key,
            aws_session_token=options.session_token,
            profile_name=options.profile,
            region_name=options.region,
        )
        region = session.region_name or os.environ.get("AWS_REGION") or _DEFAULT_REGION  # botocore ignores it
        credentials = _credentials or CredentialCache(SystemClock())
        core.register_component("credential_provider", SimpleNamespace(load_credentials=lambda: credentials))
        client: S3Client = session.client(
            "s3",
            endpoint_url=options.endpoint,
            region_name=region,
            verify=None if options.ca_bundle is None else str(options.ca_bundle),
            config=transport.merge(config),
        )
        _check_endpoint(client, options)
        if core.get_credentials() is credentials:  # the options have no keys
            chain = CredentialChain(options.profile, region, transport, options.ca_bundle, options.timeout_ms, events)
            chain.register_component("data_loader", loader)
            credentials.set_source(chain)
    except (botocore.exceptions.BotoCoreError, OSError, ValueError) as error:
        raise UsageError(f"remote.s3: cannot create the S3 client: {error}") from error
    install_connection_classes(client)
    client.meta.events.register("before-parameter-build.s3.GetObject", _take_checksum_mode)
    client.meta.events.register("before-call.s3.GetObject", _add_checksum_mode_header)
    client.meta.events.register("before-sign.s3.DeleteObjects", replace_checksum_with_md5)
    client.meta.events.register("after-call.s3", reject_html_page)
    client.meta.events.register("before-parse.s3.ListObjectVersions", check_version_response)
    for config_format in (LIFECYCLE_FORMAT, VERSIONING_FORMAT, LOCK_FORMAT):
        client.meta.events.register(f"before-parse.s3.{config_format.operation}", config_format.filter_response)
    client.meta.events.register("provide-client-params.s3", request_defaults)
    return client


def _check_endpoint(client: Any, options: S3Options) -> None:
    """Refuse settings that cannot work with the endpoint, which may come from the environment or a profile."""
    endpoint, bundle = urlsplit(client.meta.endpoint_url), client._endpoint.http_session._verify
    if options.sse == CUSTOMER and is_cleartext(client.meta.endpoint_url):
        raise UsageError(
            f"the endpoint http://{endpoint.hostname} is not encrypted, and"
            " remote.s3.sse.mode=customer sends the key with each request: use https"
        )
    if endpoint.scheme == "https" and isinstance(bundle, str) and os.path.isdir(bundle):
        raise UsageError(f"the CA bundle {bundle} is a directory: set remote.s3.ca.bundle to a PEM file")


def _check_ca_bundle(path: Path | None) -> None:
    """Refuse what OpenSSL would read without end."""
    if path is None or is_directory(path) or not path_exists(path):
        return
    if not is_regular_file(path):
        raise UsageError(f"remote.s3.ca.bundle: {path} is not a regular file")
    try:
        read_input_file(path, MAX_CREDENTIAL_BYTES)
    except OSError as error:
        raise UsageError(f"remote.s3.ca.bundle: {path}: {error.strerror}") from error


def parse_time(text: Any) -> datetime:
    """Parse a timestamp. botocore's general parser takes longer than the rest of a LIST. Raise ValueError."""
    if isinstance(text, str) and text.endswith(("Z", " GMT")):
        with suppress(ValueError):  # not one of the two formats that S3 uses
            return datetime.fromisoformat(text) if text.endswith("Z") else parsedate_to_datetime(text)
    return botocore.utils.parse_timestamp(text)


def _s3_config(options: S3Options) -> Any:
    """Return botocore's `s3` option. Any addressing style in it, even `auto`, overrides that of the profile."""
    config: dict[str, object] = {"payload_signing_enabled": False}
    if options.path_style is not None or options.endpoint is not None:
        config["addressing_style"] = "path" if options.path_style else "virtual"
    return config


def _proxies(proxy: str | None) -> dict[str, str] | None:
    """Return botocore's `proxies` option. None uses the environment's proxy settings, and {} uses no proxy."""
    if proxy is None:
        return None
    return {} if proxy == "none" else {"http": proxy, "https": proxy}


def _take_checksum_mode(params: dict[str, Any], context: dict[str, Any], **_: object) -> None:
    """Hide ChecksumMode from botocore, which would validate the body itself. `S3Store` compares the checksum."""
    context[_CHECKSUM_MODE] = params.pop("ChecksumMode", None)


def _add_checksum_mode_header(params: dict[str, Any], context: dict[str, Any], **_: object) -> None:
    if context[_CHECKSUM_MODE] is not None:
        params["headers"]["x-amz-checksum-mode"] = context[_CHECKSUM_MODE]


# --- Adds the configured storage class, tag, server-side encryption and requester-pays parameters to S3 requests.
# One botocore handler adds them to every operation that accepts them, so no request (part, HEAD, probe, listing) can
# omit them.
_KEY_BYTES = 32
_KINDS = {ObjectKind.LOG: "log", ObjectKind.INDEXES: "indexes", ObjectKind.MANIFEST: "manifest", WAL_SUFFIX: "wal"}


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

    def __call__(self, params: dict[str, Any], model: Any, **_: object) -> None:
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
