"""Log compaction: `planner` selects segments, `cleaner` rewrites them, and `segment_swap` installs the result."""
