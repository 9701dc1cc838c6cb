"""Keeps the retries of every partition and job out of the log during an outage of the bucket, which is logged once."""

import logging
from collections.abc import Callable

from tierd.base.errors import RemoteUnavailable


class OutageLogFilter(logging.Filter):
    """Drops the records that have a RemoteUnavailable as an argument or field, except at `log.level=debug`."""

    def __init__(self) -> None:
        super().__init__()
        self.is_outage: Callable[[], bool] = lambda: False
        """Called in any thread."""

    def filter(self, record: logging.LogRecord) -> bool:
        if not self.is_outage() or logging.getLogger("tierd").isEnabledFor(logging.DEBUG):
            return True
        return not any(isinstance(value, RemoteUnavailable) for value in (*(record.args or ()), *vars(record).values()))


OUTAGE_LOG_FILTER = OutageLogFilter()
"""The filter of this process's log."""
