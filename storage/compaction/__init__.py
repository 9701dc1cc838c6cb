"""Log compaction: `job` selects the segments, and `cleaner` rewrites them. `log/log_compaction.py` installs them."""
