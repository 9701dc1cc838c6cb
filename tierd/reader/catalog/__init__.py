"""The catalog, a SQLite cache of remote segment metadata, and the code that loads it from the bucket.

A start loads only the end of each partition. A query that depends on an older page raises `NotLoaded`: run it through a
`PageLoader` (`context.pages`), or skip the partition until `on_loaded`. A client's read queries `Catalog.for_reads`,
and loads only a window of a page; all other code still sees that page as unloaded. Commands that visit every segment
work in windows (`listing/partition_windows.py`), and keep the result on disk (`SegmentTable`).
"""
