"""The token of Amazon MSK's IAM login: a presigned URL for the action `kafka-cluster:Connect`."""

import logging
import os
import re
import time
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from typing import Any

from tierd.base.errors import TierdError
from tierd.base.text import printable
from tierd.kafka_client.jaas import JAAS, parse_jaas
from tierd.kafka_client.token_cache import Token, TokenUnavailable

log = logging.getLogger(__name__)

_BROKER_REGION = re.compile(r"\.kafka(?:-[a-z]+)?\.([a-z]+(?:-[a-z]+)+-\d+)\.")
_SIGNED_FOR_S = 900
_USED_FOR_S = 300
"""A token ends with its credentials, and those of an instance may be replaced only five minutes before they expire."""
_USED_WITHOUT_RENEWAL_FOR_S = 30
"""The token cache signs again after half of this, which retries the source of the credentials."""
_TIMEOUT_S = 10


class IamSigner:
    """Signs with the credentials that botocore finds. Use it from one thread at a time.

    While their source fails, it signs with the last ones. AWS may accept those past their expiry, so MSK decides.
    """

    def __init__(self, properties: Mapping[str, str]) -> None:
        self._options = parse_jaas(properties[JAAS]).options
        match = _BROKER_REGION.search(properties["bootstrap.servers"].lower())
        self._region = match[1] if match else os.environ.get("AWS_REGION")
        self._credentials: Any = None
        self._keys: Any = None
        self._is_failing = False

    def sign(self) -> Token:
        """Blocks while botocore obtains credentials. Raises TokenUnavailable."""
        # botocore is slow to import.
        from botocore.auth import SigV4QueryAuth
        from botocore.awsrequest import AWSRequest

        failure = self._renew_keys()
        if self._keys is None:
            raise TokenUnavailable(f"cannot sign MSK's IAM login: {failure}")
        if failure is not None and not self._is_failing:
            log.warning("cannot obtain new credentials for MSK's IAM login, keeping the previous ones: %s", failure)
        self._is_failing = failure is not None
        url = f"https://kafka.{self._region}.amazonaws.com/"
        request = AWSRequest("GET", url, params={"Action": "kafka-cluster:Connect"})
        SigV4QueryAuth(self._keys, "kafka-cluster", str(self._region), _SIGNED_FOR_S).add_auth(request)
        value = urlsafe_b64encode(f"{request.url}&User-Agent=tierd".encode()).decode().rstrip("=")
        return Token(value, time.time() + (_USED_WITHOUT_RENEWAL_FOR_S if self._is_failing else _USED_FOR_S))

    def _renew_keys(self) -> str | None:
        """Return why the keys are not current, or None."""
        from botocore.credentials import RefreshableCredentials
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            # Renewable credentials keep their role session name. MSK refuses a new one in a re-authentication.
            if not isinstance(self._credentials, RefreshableCredentials):
                self._credentials = self._load_credentials()
            self._keys = self._credentials.get_frozen_credentials()
            if isinstance(self._credentials, RefreshableCredentials) and self._credentials.refresh_needed(0):
                raise TokenUnavailable("the AWS credentials have expired")  # botocore hides a failed refresh
        except Exception as error:  # noqa: BLE001 (each source of credentials has errors of its own)
            self._credentials = None
            is_safe = isinstance(error, BotoCoreError | ClientError | TierdError | OSError)
            return printable(str(error), 400) if is_safe else type(error).__name__
        return None

    def _load_credentials(self) -> Any:
        from botocore.config import Config
        from botocore.credentials import AssumeRoleCredentialFetcher, DeferredRefreshableCredentials
        from botocore.session import Session

        from tierd.remote.s3.credential_sources import CredentialChain

        options, profile = self._options, self._options.get("awsProfileName")
        self._region = self._region or Session(profile=profile).get_config_variable("region")
        if not self._region:
            raise TokenUnavailable("the broker's host name has no region; set AWS_REGION")
        region = options.get("awsStsRegion", self._region)
        transport = Config(region, connect_timeout=_TIMEOUT_S, read_timeout=_TIMEOUT_S, retries={"max_attempts": 0})
        chain = CredentialChain(profile, region, transport, None, 1000 * _TIMEOUT_S)
        if (credentials := chain.load()) is None:
            raise TokenUnavailable(f"no AWS credentials were found; attach a role, or set awsProfileName in {JAAS}")
        if "awsRoleArn" not in options:
            return credentials
        arguments = {"RoleSessionName": options.get("awsRoleSessionName", "tierd")}
        if "awsRoleExternalId" in options:
            arguments["ExternalId"] = options["awsRoleExternalId"]
        role = AssumeRoleCredentialFetcher(chain.create_client, credentials, options["awsRoleArn"], arguments)
        return DeferredRefreshableCredentials(role.fetch_credentials, "assume-role")
