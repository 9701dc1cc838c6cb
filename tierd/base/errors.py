"""The base class of tierd's errors, and the errors that several packages share.

There is one class for each case that callers handle differently. Details are attributes, and the message says what
failed, where, and what to do. OSErrors and HTTP statuses are mapped once, by the code that receives them.
"""

import shlex
from collections.abc import Iterable
from enum import IntEnum


class TierdError(Exception):
    """The base class of every expected error. Any other exception is a bug."""


class CorruptFile(TierdError):
    """A file or object cannot be parsed. This is never retried."""

    def __init__(self, where: str, position: int, reason: str) -> None:
        super().__init__(f"{where}: byte {position}: {reason}")
        self.where = where
        self.position = position
        self.reason = reason


class StartRefused(TierdError):
    """The daemon must not start (directory locked, bucket claimed by another instance, wrong bucket). Exit code 4.

    systemd does not retry after that code. Set *may_pass* if the cause can end without an operator and the refused
    start has changed nothing. A daemon then exits with 1, and other commands still with 4.
    """

    def __init__(self, message: str, *, may_pass: bool = False) -> None:
        super().__init__(message)
        self.may_pass = may_pass


class WrongStartOptions(StartRefused):
    """The daemon can start once the words *add* are added to its command line, and the options *remove* are removed.

    *reason* ends with the condition under which the operator should do that.
    """

    def __init__(self, reason: str, add: Iterable[str] = (), remove: Iterable[str] = ()) -> None:
        self.reason = reason
        self.add = tuple(add)
        self.remove = tuple(remove)
        super().__init__(self.describe())

    def describe(self, other_words: Iterable[str] = (), prefix: str = "") -> str:
        return f"{self.reason}, run `{prefix}{shlex.join(['tierd', 'serve', *self.add, *other_words])}`"


class RemoteUnavailable(TierdError):
    """The bucket is unavailable, and the operation may be retried. Exit code 5 if a command needed the bucket."""


class Archived(TierdError):
    """The data is in an archive storage class and must be restored first (`--thaw`), which takes
    hours."""


class WorkerGone(TierdError):
    """The worker process exited. Its job had no partial effect and may be resubmitted."""


class DiskFull(TierdError):
    """A local disk is full or below its reserve. Writes succeed again once there is space."""


class UsageError(TierdError):
    """The arguments or settings are invalid. Exit code 2."""


class ArchiveIncomplete(TierdError):
    """The bucket lacks something that was expected in it. Commands then search its old versions."""


class ArchiveNotFound(ArchiveIncomplete, StartRefused):
    """The bucket has no usable archive, or not the expected one."""


class TopicNotArchived(ArchiveIncomplete, UsageError):
    """The bucket does not have a requested topic."""


# --- The exit codes of all commands, and the mapping from errors to exit codes.
class Exit(IntEnum):
    """The exit codes of tierd's commands. Scripts depend on these numbers."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    """Invalid arguments or settings."""
    PINNED = 3
    """Work is left for a later run, such as data that cannot be uploaded yet because of an open transaction."""
    REFUSED = 4
    """Startup was refused: directory locked, bucket claimed by another instance, or wrong bucket."""
    BUCKET_SILENT = 5
    """The bucket is unavailable."""


_BY_ERROR: tuple[tuple[type[TierdError], Exit], ...] = (
    (UsageError, Exit.USAGE),
    (StartRefused, Exit.REFUSED),
    (RemoteUnavailable, Exit.BUCKET_SILENT),
)


def exit_code_for(error: TierdError) -> Exit:
    return next((code for kind, code in _BY_ERROR if isinstance(error, kind)), Exit.FAILED)
