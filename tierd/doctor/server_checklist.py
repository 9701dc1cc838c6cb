"""The first checks of a bucket on a server: connection, credentials and clock."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING, cast

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.config.model import Settings
from tierd.doctor import bucket as judgments
from tierd.doctor.results import Result, blocked_by
from tierd.doctor.runner import Runner
from tierd.remote.errors import AccessRefused
from tierd.remote.store_factory import Bucket

if TYPE_CHECKING:
    from tierd.remote.azure.store import AzureStore
    from tierd.remote.s3.store import S3Store


class ServerChecklist[Store: "AzureStore | S3Store"](ABC):
    """The first checks of a bucket on a server: connection, credentials and clock.

    *unit_variables* are the names of the variables that the service's unit sets, or None without a unit.
    """

    _REMEDIES: judgments.Remedies
    _SERVER_REMEDY: str
    _bucket: Bucket
    _store: Store
    """Both are set by the first check, and the later ones run only if it succeeds."""

    def __init__(
        self,
        settings: Settings,
        open_bucket: Callable[[], Bucket],
        unit_variables: Collection[str] | None,
        clock: Clock,
        *,
        dry_run: bool,
        environment_file: Path | None,
    ) -> None:
        self._settings, self._open_bucket, self._unit_variables = settings, open_bucket, unit_variables
        self._clock, self._dry_run, self._environment_file = clock, dry_run, environment_file
        self._is_open = False
        self._first_error: TierdError | None = RemoteUnavailable("no response")

    def run(self, runner: Runner, check_owner: Callable[[Bucket], Result]) -> None:
        try:
            runner.run("bucket", self._connect, self._REMEDIES.connection)
            store, error = self._store if self._is_open else None, self._first_error
            source = "" if store is None else store.credential_source
            blocker = None
            credentials = judgments.judge_credentials(
                error, source, self._unit_variables, self._environment_file, self._REMEDIES
            )
            if not runner.report("credentials", credentials):
                blocker = "credentials" if isinstance(error, AccessRefused) else "bucket"
            is_shared = store is not None and store.shares_host_clock
            clock = judgments.judge_clock(self._clock.now_ms(), store.now_ms() if store else None, is_shared=is_shared)
            runner.report("clock", clock if clock.checked or blocker is None else blocked_by(blocker))
            runner.run_in_turn(self._later_checks(check_owner), self._SERVER_REMEDY, blocker)
        finally:
            if self._is_open:
                self._store.close()

    @abstractmethod
    def _list_first_key(self) -> str | None:
        """Send the first request."""

    @abstractmethod
    def _later_checks(self, check_owner: Callable[[Bucket], Result]) -> dict[str, Callable[[], Result]]: ...

    def _connect(self) -> Result:
        """Opening the store is part of the check, because looking for credentials can involve the network."""
        self._bucket = bucket = self._open_bucket()
        self._store, self._is_open = cast(Store, bucket.store), True
        try:
            self._list_first_key()
            self._first_error = None
        except TierdError as error:
            self._first_error = error
        endpoint, has_responded = self._store.endpoint_url, self._store.now_ms() is not None
        return judgments.judge_connection(
            bucket.url, endpoint, self._first_error, self._REMEDIES, has_responded=has_responded
        )
