"""Settings and environment variables of the Azure backend, and its `az://` URLs. Messages never contain credentials."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from tierd.config.section import Section, Setting
from tierd.config.urls import parse_http_url

CONNECTION_STRING: Final = "AZURE_STORAGE_CONNECTION_STRING"
SAS_TOKEN: Final = "AZURE_STORAGE_SAS_TOKEN"  # noqa: S105 (the name of a variable)
SECRET_VARIABLES: Final = (CONNECTION_STRING, SAS_TOKEN, "AZURE_CLIENT_SECRET", "AZURE_CLIENT_CERTIFICATE_PASSWORD")
CREDENTIAL_VARIABLES: Final = frozenset(
    {*SECRET_VARIABLES, "AZURE_CLIENT_ID", "AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE"}
)


@dataclass(frozen=True, slots=True)
class AccountUrl:
    """The URL of a storage account's blob service, without a trailing slash."""

    @property
    def allowed(self) -> str:
        return "https://ACCOUNT.blob.core.windows.net"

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
