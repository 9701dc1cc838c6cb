"""Log compaction by Kafka's rules (ENGINE.md, "Compaction"). `planner` selects the segments, `cleaner` rewrites them in
the worker process, and `segment_swap` installs the result on the broker's event loop."""
