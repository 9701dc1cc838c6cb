"""Settings of the bucket: the S3 and Azure backends, client-side encryption, and prices."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from pydantic import SecretStr

from tierd.config.location_types import EndpointUrl, FilePath, FilePaths, ProxyUrl, Secret
from tierd.config.problems import Section, Setting
from tierd.config.urls import parse_http_url
from tierd.config.value_types import Boolean, Choice, Price, Text

# --- Settings of the S3 backend: endpoint, credentials, server-side encryption and storage classes.
NONE, CUSTOMER = "none", "customer"
KMS = ("aws:kms", "aws:kms:dsse")
FROZEN = frozenset({"GLACIER", "DEEP_ARCHIVE"})
"""Storage classes whose objects must be restored before they can be read."""
COLD = frozenset(
    {*FROZEN, "STANDARD_IA", "ONEZONE_IA", "GLACIER_IR", "NEARLINE", "COLDLINE", "ARCHIVE", "Cool", "Cold", "Archive"}
)
"""The storage classes of S3, Google Cloud Storage and Azure that charge for a read and for an early delete."""
MAY_NEED_RESTORE = frozenset({*FROZEN, "INTELLIGENT_TIERING"})
AWS_STORAGE_CLASSES = ("STANDARD", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR", *sorted(FROZEN))


class Sse(Section):
    """Server-side encryption. Client-side encryption is configured in `remote.encryption`."""

    mode: Annotated[
        str,
        Setting(
            "remote.s3.sse.mode",
            Choice((NONE, "AES256", *KMS, CUSTOMER)),
            "Server-side encryption: none (the bucket's default), AES256 (SSE-S3), aws:kms or aws:kms:dsse "
            "(SSE-KMS), or customer (SSE-C).",
        ),
    ] = NONE
    kms_key_id: Annotated[
        str | None,
        Setting("remote.s3.sse.kms.key.id", Text(), "Id or ARN of the KMS key. Not set: the account's default key."),
    ] = None
    bucket_key: Annotated[
        bool,
        Setting(
            "remote.s3.sse.kms.bucket.key", Boolean(), "With SSE-KMS, use an S3 Bucket Key to reduce KMS requests."
        ),
    ] = True
    customer_key_file: Annotated[
        Path | None,
        Setting(
            "remote.s3.sse.customer.key.file",
            FilePath(),
            "File with the 32-byte SSE-C key, raw or in base64. The bucket is unreadable without it.",
        ),
    ] = None


def _class(kind: str, what: str) -> Setting:
    return Setting(
        f"remote.s3.storage.class.{kind}", Text(), f"Storage class of {what}. Not set: the bucket's default."
    )


class StorageClass(Section):
    log: Annotated[str | None, _class("log", "segment data (`.log`)")] = None
    indexes: Annotated[str | None, _class("indexes", "`.indexes` objects")] = None
    manifest: Annotated[str | None, _class("manifest", "manifests")] = None
    documents: Annotated[
        str | None, _class("documents", "the small, often rewritten objects under `tierd/`, but not of the WAL")
    ] = None


class S3(Section):
    """How to connect to S3. Unset values come from the standard AWS sources: environment, profile and instance role."""

    endpoint: Annotated[
        str | None, Setting("remote.s3.endpoint", EndpointUrl(), "URL of an S3-compatible server. Not set: AWS.")
    ] = None
    region: Annotated[str | None, Setting("remote.s3.region", Text(), "Region of the bucket.")] = None
    path_style: Annotated[
        bool | None,
        Setting("remote.s3.path.style", Boolean(), "Use path-style URLs. Not set: true if an endpoint is set."),
    ] = None
    profile: Annotated[str | None, Setting("remote.s3.profile", Text(), "AWS profile name.")] = None
    access_key_id: Annotated[str | None, Setting("remote.s3.access.key.id", Text(), "Access key id.")] = None
    secret_access_key: Annotated[
        SecretStr | None, Setting("remote.s3.secret.access.key", Secret(), "Secret access key.")
    ] = None
    session_token: Annotated[
        SecretStr | None, Setting("remote.s3.session.token", Secret(), "Session token of temporary credentials.")
    ] = None
    ca_bundle: Annotated[Path | None, Setting("remote.s3.ca.bundle", FilePath(), "PEM file of trusted CAs.")] = None

    requester_pays: Annotated[
        bool, Setting("remote.s3.requester.pays", Boolean(), "Accept the charges of a Requester Pays bucket.")
    ] = False
    proxy: Annotated[
        str | None,
        Setting(
            "remote.s3.proxy",
            ProxyUrl(),
            "Proxy URL, or none for no proxy. Not set: HTTPS_PROXY, HTTP_PROXY and NO_PROXY apply.",
        ),
    ] = None
    allow_unconditional_writes: Annotated[
        bool,
        Setting(
            "remote.s3.allow.unconditional.writes",
            Boolean(),
            "Use a server that rejects conditional writes (If-None-Match, If-Match). Two instances that write to one "
            "prefix may then overwrite each other's metadata. Watch mode always requires conditional writes.",
        ),
    ] = False
    sse: Sse = Sse()
    storage_class: StorageClass = StorageClass()

    @property
    def use_path_style(self) -> bool:
        return self.endpoint is not None if self.path_style is None else self.path_style


# --- Settings and environment variables of the Azure backend, and its `az://` URLs. Messages never contain credentials.
CONNECTION_STRING: Final = "AZURE_STORAGE_CONNECTION_STRING"
SAS_TOKEN: Final = "AZURE_STORAGE_SAS_TOKEN"  # noqa: S105 (the name of a variable)
SECRET_VARIABLES: Final = (CONNECTION_STRING, SAS_TOKEN, "AZURE_CLIENT_SECRET", "AZURE_CLIENT_CERTIFICATE_PASSWORD")
CREDENTIAL_VARIABLES: Final = frozenset(
    {*SECRET_VARIABLES, "AZURE_CLIENT_ID", "AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE"}
)


@dataclass(frozen=True, slots=True)
class AccountUrl:
    """The URL of a storage account's blob service, without a trailing slash."""

    allowed = "https://ACCOUNT.blob.core.windows.net"

    def read(self, raw: object) -> str:
        url = parse_http_url(str(raw))
        if url.query or url.fragment or "@" in url.netloc:
            raise ValueError(f"the URL must not have credentials or a query; a SAS token belongs in {SAS_TOKEN}")
        if re.search(r"\.(blob|dfs)\.core\.", url.netloc) and (url.path.strip("/") or ".dfs." in url.netloc):
            raise ValueError("expected the blob endpoint without a path; the container belongs in remote.url")
        return url.geturl().rstrip("/")

    def show(self, value: object) -> str:
        return str(value)


class Azure(Section):
    """How to connect to Azure Blob Storage. Credentials come only from the environment."""

    account_url: Annotated[
        str | None,
        Setting(
            "remote.azure.account.url",
            AccountUrl(),
            f"URL of the storage account. Not set: from {CONNECTION_STRING}, AZURE_STORAGE_SERVICE_ENDPOINT or "
            "AZURE_STORAGE_ACCOUNT.",
        ),
    ] = None


def read_variable(environ: Mapping[str, str], name: str) -> str:
    """Return the value without surrounding quotes, which `docker --env-file` passes on."""
    return environ.get(name, "").strip().strip("\"'")


def read_account_url(environ: Mapping[str, str]) -> str | None:
    """Return the account URL from the variables that the Azure CLI reads, or from a SAS URL. Raise ValueError."""
    if url := read_variable(environ, "AZURE_STORAGE_SERVICE_ENDPOINT"):
        return AccountUrl().read(url)
    if (name := read_variable(environ, "AZURE_STORAGE_ACCOUNT")) and not re.fullmatch("[a-z0-9]{3,24}", name):
        raise ValueError("an account name has 3 to 24 lowercase letters and digits")
    sas_url = re.match(r"https://\w+\.blob\.core\.[\w.]+", read_variable(environ, SAS_TOKEN))
    return f"https://{name}.blob.core.windows.net" if name else sas_url[0] if sas_url else None


# --- Settings for client-side encryption of uploaded segments.
NO_KEY = "none"


class Encryption(Section):
    key_files: Annotated[
        tuple[Path, ...],
        Setting(
            "remote.encryption.key.files",
            FilePaths(none=True),
            "PEM files of the RSA private keys that encrypt segments. A key's id is its file name without the "
            "extension. Keep every key that segments still use.",
        ),
    ] = ()
    active: Annotated[
        str | None,
        Setting(
            "remote.encryption.key.active",
            Text(),
            "Id of the key that encrypts new data (see `tierd keys list`), or none to upload plain text. Required with "
            "several key files. Not set: the only key file.",
        ),
    ] = None

    @property
    def ids(self) -> list[str]:
        return [path.stem for path in self.key_files]

    @property
    def is_turned_off(self) -> bool:
        """Whether plain text was asked for explicitly. Only then may it be added to an encrypted archive."""
        return self.active == NO_KEY and NO_KEY not in self.ids

    @property
    def writer_key(self) -> str | None:
        """The id of the key for new data. Several keys without an active one are refused, but still encrypt."""
        return None if self.is_turned_off else self.active or next(iter(self.ids), None)


# --- The price table for `tierd cost` and `tierd plan`.
# The defaults are the S3 list prices in us-east-1 for the lowest volume tier (aws.amazon.com/s3/pricing). Those of
# Azure's access tiers are the sample prices in its documentation.
_AZURE_TIERS = {"Hot": "standard", "Cool": "azure_cool", "Cold": "azure_cold", "Archive": "azure_archive"}


def _storage(name: str, what: str) -> Setting:
    return Setting(f"prices.storage.{name}", Price(), f"Price per GiB-month in {what}.")


class Storage(Section):
    """Storage prices by class. Any other class is priced like STANDARD."""

    standard: Annotated[float, _storage("standard", "STANDARD, Azure's hot tier and unlisted classes")] = 0.023
    intelligent_tiering: Annotated[float, _storage("intelligent_tiering", "INTELLIGENT_TIERING")] = 0.023
    standard_ia: Annotated[float, _storage("standard_ia", "STANDARD_IA")] = 0.0125
    onezone_ia: Annotated[float, _storage("onezone_ia", "ONEZONE_IA")] = 0.01
    glacier_ir: Annotated[float, _storage("glacier_ir", "GLACIER_IR")] = 0.004
    glacier: Annotated[float, _storage("glacier", "GLACIER")] = 0.0036
    deep_archive: Annotated[float, _storage("deep_archive", "DEEP_ARCHIVE")] = 0.00099
    azure_cool: Annotated[float, _storage("azure_cool", "Azure's cool tier")] = 0.0115
    azure_cold: Annotated[float, _storage("azure_cold", "Azure's cold tier")] = 0.0045
    azure_archive: Annotated[float, _storage("azure_archive", "Azure's archive tier")] = 0.002

    def find(self, storage_class: str) -> float | None:
        """Return the price of an S3 storage class or an Azure access tier, or None if it has none."""
        prices: dict[str, float] = dict(self)
        return prices.get(_AZURE_TIERS.get(storage_class, storage_class.lower()))

    def of(self, storage_class: str) -> float:
        """Like `find`, but fall back to the price of STANDARD."""
        price = self.find(storage_class)
        return self.standard if price is None else price


class Prices(Section):
    """The prices of S3 requests, transfer and storage. They affect only the displayed cost estimates."""

    currency: Annotated[str, Setting("prices.currency", Text(), "Currency label for prices.")] = "USD"
    write_requests: Annotated[
        float, Setting("prices.write.requests", Price(), "Price per 1,000 PUT, COPY, POST and LIST requests.")
    ] = 0.005
    read_requests: Annotated[
        float, Setting("prices.read.requests", Price(), "Price per 1,000 GET, HEAD and other requests.")
    ] = 0.0004
    delete_requests: Annotated[float, Setting("prices.delete.requests", Price(), "Price per 1,000 deletes.")] = 0.0
    egress: Annotated[
        float,
        Setting("prices.egress", Price(), "Price per GiB downloaded. Use 0 if tierd runs in the bucket's region."),
    ] = 0.09
    storage: Storage = Storage()
