"""Background work on local logs: flushing, rolling, retention, compaction, moves and eviction."""
