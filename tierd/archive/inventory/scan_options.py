"""What a bucket scan reads besides the live topics and their segments."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanOptions:
    """The options of one `BucketInventory.scan`. The results that they name are attributes of the inventory."""

    reads_history: bool = True
    """If False, the scan saves a request for most partitions, but finds no leader epochs or open transactions."""
    scans_deleted: bool = False
    """Whether it also loads the segments of deleted topics into the catalog, and sets `deleted_topics`."""
    reads_coverage: bool = False
    """Whether it sets `coverage`, and includes the partitions that only the node reports show."""


DEFAULT_OPTIONS = ScanOptions()
FOR_STATUS = ScanOptions(reads_history=False, reads_coverage=True)
