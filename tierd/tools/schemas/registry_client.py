"""Looks schemas up through the REST API of a schema registry. Blocking."""

import json
import ssl
import time
from base64 import b64encode
from contextlib import closing
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import SplitResult, quote, unquote

from tierd.base.bounded_input import describe_excess
from tierd.base.errors import TierdError
from tierd.tools.schemas.model import Schema, SchemaId

USER_INFO_VARIABLE = "SCHEMA_REGISTRY_BASIC_AUTH_USER_INFO"
_TIMEOUT_S = 10.0
_RETRY_DELAYS_S = (0.2, 1.0)
_MAX_RESPONSE_BYTES = 16 * 1024 * 1024
_NOT_FOUND_CODES = range(40401, 40500)
"""The registry's codes for an unknown subject, version or schema. A wrong path gives another code, or none."""


class RegistryClient:
    """A SchemaSource. It follows no redirects, so the credentials go only to the given host."""

    def __init__(self, url: SplitResult, user_info: str | None) -> None:
        """*user_info* is USER:PASSWORD, for a *url* that has none."""
        given, _, self._address = url.netloc.rpartition("@")
        self._prefix = quote(url.path.rstrip("/"), safe="/%:")
        self.name = f"the schema registry at {url.scheme}://{self._address}{self._prefix}"
        self._tls = ssl.create_default_context() if url.scheme == "https" else None
        if self._tls is not None:  # Java and curl accept a private authority that lacks optional extensions.
            self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._headers = {"Accept": "application/vnd.schemaregistry.v1+json, application/json"}
        if secret := unquote(given, errors="surrogateescape") or user_info:
            self._headers["Authorization"] = "Basic " + b64encode(secret.encode(errors="surrogateescape")).decode()
        self._get_once = cache(self._get)

    def find(self, schema_id: SchemaId, subject: str) -> list[Schema]:
        path = f"schemas/{'ids' if isinstance(schema_id, int) else 'guids'}/{schema_id}"
        document = self._get(f"{path}?subject={_quote(subject)}") or self._get(path)  # the subject selects the context
        return [self._parse(document)] if document else []

    def find_version(self, subject: str, version: int, referrer: Schema) -> Schema | None:
        document = self._get_once(f"subjects/{_quote(subject)}/versions/{version}?deleted=true")
        return self._parse(document) if document else None

    def has_subject(self, subject: str) -> bool:
        return bool(self._get_once(f"subjects/{_quote(subject)}/versions?deleted=true"))

    def list_schemas(self, kind: str) -> list[Schema]:
        return []

    def _parse(self, document: Any) -> Schema:
        try:
            return Schema.parse(document)
        except ValueError:
            raise TierdError(f"{self.name} returned something other than a schema; check its URL") from None

    def _get(self, path: str) -> Any:
        """Return the JSON response, or None if the registry does not have the resource."""
        status, body = self._request_with_retries(path)
        if status in (401, 403):
            raise TierdError(f"{self.name} denied GET /{path} (HTTP {status}); set {USER_INFO_VARIABLE}=USER:PASSWORD")
        try:
            document = json.loads(body)
            if status == 200 or (status == 404 and document["error_code"] in _NOT_FOUND_CODES):
                return document if status == 200 else None
        except ValueError, KeyError, TypeError, RecursionError:
            pass
        raise TierdError(f"{self.name} gave an unexpected response to GET /{path} (HTTP {status}); check its URL")

    def _request_with_retries(self, path: str) -> tuple[int, bytes]:
        for delay_s in (0, *_RETRY_DELAYS_S):
            time.sleep(delay_s)
            try:
                status, body = self._request(path)
                if status < 500 and status != 429:
                    return status, body
                cause = f"HTTP {status}"
            except ssl.SSLCertVerificationError as error:
                raise TierdError(f"cannot trust {self.name}: {error.verify_message}; set SSL_CERT_FILE") from None
            except (OSError, HTTPException, UnicodeError) as error:
                cause = str(error) if isinstance(error, OSError) else type(error).__name__
        raise TierdError(f"{self.name} is unavailable: {cause}; check its URL, or omit it to use the archived schemas")

    def _request(self, path: str) -> tuple[int, bytes]:
        connection = (
            HTTPSConnection(self._address, timeout=_TIMEOUT_S, context=self._tls)
            if self._tls
            else HTTPConnection(self._address, timeout=_TIMEOUT_S)
        )
        with closing(connection):
            connection.request("GET", f"{self._prefix}/{path}", headers=self._headers)
            with connection.getresponse() as response:
                body, deadline_s = bytearray(), time.monotonic() + _TIMEOUT_S
                while piece := response.read1(64 * 1024):
                    body += piece
                    if len(body) > _MAX_RESPONSE_BYTES:
                        raise TierdError(f"a response of {self.name} is {describe_excess(_MAX_RESPONSE_BYTES)}")
                    if time.monotonic() > deadline_s:
                        raise TimeoutError("timed out")
                return response.status, bytes(body)


def _quote(subject: str) -> str:
    return quote(subject, safe="", errors="replace")
